//! Reads a node and, if it is a directory, its content.
//!
//! The content of a large directory is read in pages, all at the revision of the first page.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use fated_core::kernel::{ApiError, Request, Response};
use fated_proto::{
    etcdserverpb::{RangeRequest, RangeResponse},
    fated::v2::{Node, Shown},
};

use super::{
    Exchange, ExchangeError, ExchangeStep, PATH_PARTS_MAX, Path,
    exchange::{decoded, lookup_ops, range_at, range_op, reads, txn_response},
    layout,
    tree::{Lookup, TreeView, client_node},
};

/// Maximum number of nodes in a page.
const PAGE_NODES: i64 = 1000;
/// Maximum number of nodes in the first page. It is read within a transaction, whose limit holds
/// for nodes of the default largest size.
const FIRST_PAGE_NODES: i64 = 64;

/// Exchange that reads a node.
#[derive(Debug)]
pub struct ReadExchange {
    path: Path,
    recursive: bool,
    /// Whether the read is linearizable.
    quorum: bool,
    now: i64,
    /// Nodes on the path. `None` until the first page has arrived.
    view: Option<TreeView>,
    revision: i64,
    /// Number of nodes in a page. It is halved while a page is too large for a response.
    page_nodes: i64,
    /// Nodes below the path that have been read so far.
    below: BTreeMap<Path, Node>,
}

/// Result of a read.
#[derive(Clone, PartialEq, Debug)]
pub struct ReadResult {
    /// The node with its content.
    pub listed: NodeListing,
    /// Index of the tree.
    pub index: u64,
}

/// A node with its content, ordered by name and without hidden nodes.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct NodeListing {
    /// The node itself.
    pub shown: Shown,
    /// Children of the node. Those of nested directories are filled only by a recursive read.
    pub nodes: Vec<NodeListing>,
}

impl ReadExchange {
    /// Creates an exchange that reads a node with everything below it if `recursive`, otherwise
    /// with its direct children.
    #[expect(
        clippy::fn_params_excessive_bools,
        reason = "the signature is released"
    )]
    pub fn new(path: Path, recursive: bool, quorum: bool, now: i64) -> Self {
        Self {
            path,
            recursive,
            quorum,
            now,
            view: None,
            revision: 0,
            page_nodes: fated_core::bound!("v2 page_items", PAGE_NODES),
            below: BTreeMap::new(),
        }
    }

    fn lookups(&self) -> Vec<Lookup> {
        self.path.prefixes().map(Lookup::Node).collect()
    }

    fn page(&self, after: Option<Bytes>) -> RangeRequest {
        let (begin, range_end) = match self.recursive {
            true => layout::below(&self.path),
            false => layout::children(&self.path),
        };
        RangeRequest {
            key: after.unwrap_or(begin),
            range_end,
            limit: self.page_nodes,
            revision: self.revision,
            serializable: self.revision != 0 || !self.quorum,
            ..RangeRequest::default()
        }
    }

    fn begin(&mut self) -> ExchangeStep<ReadResult> {
        self.view = None;
        self.revision = 0;
        self.below.clear();
        let mut ops = lookup_ops(&self.lookups(), !self.quorum);
        ops.push(range_op(RangeRequest {
            limit: self.page_nodes.min(FIRST_PAGE_NODES),
            ..self.page(None)
        }));
        ExchangeStep::Ask(reads(ops))
    }

    fn on_first_page(
        &mut self,
        reply: Result<Response, ApiError>,
    ) -> Result<ExchangeStep<ReadResult>, ExchangeError> {
        let mut txn = txn_response(reply)?;
        let lookups = self.lookups();
        let page = range_at(&mut txn, lookups.len() + 1);
        self.revision = txn.header.as_ref().map_or(0, |header| header.revision);
        let view = TreeView::read(&lookups, &mut txn)?;
        if let Err(rejection) = view.find(&self.path) {
            return Err(ExchangeError::Tree(view.refuse(rejection)));
        }
        self.view = Some(view);
        self.add_page(&page)
    }

    /// Stores the nodes of a page. Returns the request for the next page, or the result after the
    /// last one.
    fn add_page(
        &mut self,
        page: &RangeResponse,
    ) -> Result<ExchangeStep<ReadResult>, ExchangeError> {
        for kv in &page.kvs {
            // A v3 client can write deeper paths, and the listing is recursive.
            let path = layout::path_of(&kv.key).filter(|path| path.parts() <= PATH_PARTS_MAX);
            let path = path.ok_or_else(|| ExchangeError::Damaged(kv.key.clone()))?;
            self.below.insert(path, decoded(kv)?);
        }
        if let Some(last) = page.kvs.last().filter(|_| page.more) {
            let mut after = BytesMut::from(&last.key[..]);
            after.put_u8(0);
            return Ok(ExchangeStep::Ask(Request::Range(
                self.page(Some(after.freeze())),
            )));
        }
        let view = self.view.take().unwrap_or_default();
        let mut inside: BTreeMap<Path, Vec<(Path, Node)>> = BTreeMap::new();
        for (path, node) in std::mem::take(&mut self.below) {
            if let Some((directory, _)) = path.split().filter(|_| !path.is_hidden()) {
                inside.entry(directory).or_default().push((path, node));
            }
        }
        let root = Node {
            dir: true,
            ..Node::default()
        };
        let node = view.nodes.get(&self.path).cloned().flatten();
        Ok(ExchangeStep::End(Ok(ReadResult {
            listed: self.list(&self.path, &node.unwrap_or(root), &mut inside),
            index: view.index,
        })))
    }

    fn list(
        &self,
        path: &Path,
        node: &Node,
        inside: &mut BTreeMap<Path, Vec<(Path, Node)>>,
    ) -> NodeListing {
        let nodes = inside.remove(path).unwrap_or_default();
        let nodes = nodes
            .iter()
            .map(|(path, node)| self.list(path, node, inside));
        let nodes = nodes.collect();
        NodeListing {
            shown: client_node(path, node, self.now),
            nodes,
        }
    }
}

impl Exchange for ReadExchange {
    type End = ReadResult;

    fn turn(&mut self, reply: Option<Result<Response, ApiError>>) -> ExchangeStep<ReadResult> {
        let Some(reply) = reply else {
            return self.begin();
        };
        if matches!(reply, Err(ApiError::ResponseTooLarge)) && self.page_nodes > 1 {
            self.page_nodes = self.page_nodes.min(FIRST_PAGE_NODES) / 2;
            return self.begin();
        }
        if self.view.is_none() {
            return self
                .on_first_page(reply)
                .unwrap_or_else(|failure| ExchangeStep::End(Err(failure)));
        }
        match reply.map(Response::joined) {
            Ok(Response::Range(page)) => {
                let taken = self.add_page(&page);
                taken.unwrap_or_else(|failure| ExchangeStep::End(Err(failure)))
            }
            // The revision of the pages was compacted meanwhile. Start again.
            Err(ApiError::Compacted) => self.begin(),
            Ok(_) => ExchangeStep::End(Err(ExchangeError::Store(ApiError::UnknownMethod))),
            Err(error) => ExchangeStep::End(Err(ExchangeError::Store(error))),
        }
    }
}
