//! Finds damage that is not visible to a reader of single records.
//!
//! Every page must belong to one tree or to the free list, and the keys below a branch must lie
//! within its bounds. etcd's tools make the same checks before they describe a snapshot.

use std::ops::ControlFlow;

use super::{
    BRANCH, FREE_LIST, LEAF, META, NO_FREE_LIST, PAGE_HEADER_BYTES,
    read::{DEPTH_MAX, KeyOrderCheck, Page, ReadError, Reader, Source, read_u64},
};

/// Maximum number of findings with a description. Further ones are only counted.
const DESCRIPTIONS_MAX: usize = 100;
/// Value of the element count if the free list is too long for it. The true count follows the
/// header.
const COUNT_IN_FIRST_ELEMENT: usize = 0xffff;

/// Findings of a file check.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Damage {
    /// Number of findings. Zero means that the file is whole.
    pub count: usize,
    /// Descriptions of the first findings.
    pub texts: Vec<String>,
}

/// Use of a page.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PageUse {
    Free,
    /// Used by a tree or by the free list itself.
    Reached,
}

struct FileCheck {
    /// Use of each page. `None` for pages not reached yet.
    uses: Vec<Option<PageUse>>,
    damage: Damage,
}

/// Bounds of the keys below a branch: `from` is inclusive, `to` is exclusive.
#[derive(Clone, Copy, Default)]
struct KeyBounds<'a> {
    from: Option<&'a [u8]>,
    to: Option<&'a [u8]>,
}

impl FileCheck {
    fn add(&mut self, page: u64, what: &str) {
        self.damage.count += 1;
        if self.damage.texts.len() < DESCRIPTIONS_MAX {
            self.damage.texts.push(format!("page {page}: {what}"));
        }
    }

    /// Records the use of pages. Returns false if one of them is already in use.
    fn mark_pages(&mut self, first: u64, pages: u64, by: PageUse) -> bool {
        let from = usize::try_from(first).unwrap_or(usize::MAX);
        let to = from.saturating_add(usize::try_from(pages).unwrap_or(usize::MAX));
        let Some(uses) = self.uses.get_mut(from..to) else {
            self.add(first, "out of bounds");
            return false;
        };
        let before = uses.iter().find_map(|known| *known);
        uses.fill(Some(by));
        let what = match (before, by) {
            (None, _) => return true,
            (Some(PageUse::Free), PageUse::Free) => "already freed",
            (Some(PageUse::Reached), PageUse::Reached) => "multiple references",
            (Some(_), _) => "reachable freed",
        };
        self.add(first, what);
        false
    }

    /// Records damage found in a page. Fails only if the file cannot be read.
    fn record_damage<T, E>(&mut self, outcome: Result<T, ReadError<E>>) -> Result<Option<T>, E> {
        match outcome {
            Ok(read) => Ok(Some(read)),
            Err(ReadError::Source(error)) => Err(error),
            Err(ReadError::Damaged { page, what }) => {
                self.add(page, what);
                Ok(None)
            }
            Err(ReadError::NoDatabase) => {
                self.add(0, "no valid meta page");
                Ok(None)
            }
        }
    }
}

impl<S: Source> Reader<S> {
    /// Checks the pages of all buckets and returns the findings.
    pub fn check_buckets(&mut self) -> Result<Damage, S::Error> {
        let mut check = self.begin_check();
        self.check_tree(self.root, 0, KeyBounds::default(), &mut check)?;
        Ok(check.damage)
    }

    /// Checks all pages of the file and returns the findings.
    pub fn check(&mut self) -> Result<Damage, S::Error> {
        let mut check = self.begin_check();
        self.check_meta_pages(&mut check)?;
        let has_free_list = self.free_list != NO_FREE_LIST;
        if has_free_list {
            self.check_free_list(&mut check)?;
        }
        self.check_tree(self.root, 0, KeyBounds::default(), &mut check)?;
        if has_free_list {
            let uses = std::mem::take(&mut check.uses);
            let pages = uses.iter().zip(0_u64..).skip(2);
            for (_, page) in pages.filter(|(known, _)| known.is_none()) {
                check.add(page, "unreachable unfreed");
            }
        }
        Ok(check.damage)
    }

    fn begin_check(&mut self) -> FileCheck {
        let pages = usize::try_from(self.pages).expect("no more pages than bytes in the file");
        // The check detects pages that are reached twice, so the read limit is disabled.
        self.left = u64::MAX;
        FileCheck {
            uses: vec![None; pages],
            damage: Damage::default(),
        }
    }

    /// Checks the type of both meta pages. The content of one may be outdated.
    fn check_meta_pages(&mut self, check: &mut FileCheck) -> Result<(), S::Error> {
        for id in 0..2 {
            let mut header = [0; PAGE_HEADER_BYTES];
            self.source.read_at(id * self.page_bytes, &mut header)?;
            let kind = u16::from_le_bytes([header[8], header[9]]);
            if read_u64(&header, 0) != id || kind != META {
                check.add(id, "is not a meta page");
            }
        }
        Ok(())
    }

    fn check_free_list(&mut self, check: &mut FileCheck) -> Result<(), S::Error> {
        let read = self.read(self.free_list);
        let Some(list) = check.record_damage(read)? else {
            return Ok(());
        };
        check.mark_pages(list.id, self.pages_of(&list), PageUse::Reached);
        if list.kind() != FREE_LIST {
            check.add(list.id, "invalid type of the free list");
            return Ok(());
        }
        let ids = &list.bytes[PAGE_HEADER_BYTES..];
        let (count, ids) = match list.count() {
            COUNT_IN_FIRST_ELEMENT => (read_u64(ids, 0), &ids[8..]),
            count => (count as u64, ids),
        };
        if count > (ids.len() / 8) as u64 {
            check.add(list.id, "the free list is longer than its page");
            return Ok(());
        }
        let count = usize::try_from(count).expect("no more than the page holds");
        for at in 0..count {
            check.mark_pages(read_u64(ids, 8 * at), 1, PageUse::Free);
        }
        Ok(())
    }

    fn check_tree(
        &mut self,
        id: u64,
        depth: usize,
        bounds: KeyBounds<'_>,
        check: &mut FileCheck,
    ) -> Result<(), S::Error> {
        if depth > DEPTH_MAX {
            check.add(id, "exceeds the maximum tree depth");
            return Ok(());
        }
        let read = self.read(id);
        let Some(page) = check.record_damage(read)? else {
            return Ok(());
        };
        if !check.mark_pages(id, self.pages_of(&page), PageUse::Reached) {
            return Ok(());
        }
        if page.kind() != LEAF && page.kind() != BRANCH {
            check.add(id, "invalid type");
            return Ok(());
        }
        let (mut children, mut buckets) = (Vec::new(), Vec::new());
        let (mut first, mut last) = (None, Vec::new());
        let visit_elements =
            page.visit_elements::<S::Error>(&mut KeyOrderCheck::default(), &mut |element| {
                first.get_or_insert_with(|| element.key.to_vec());
                last.clear();
                last.extend_from_slice(element.key);
                if page.kind() == BRANCH {
                    children.push((element.key.to_vec(), element.child));
                } else if element.is_bucket {
                    buckets.push(element.value.to_vec());
                }
                ControlFlow::Continue(())
            });
        if check.record_damage(visit_elements)?.is_none() {
            return Ok(());
        }
        let Some(first) = first else {
            return Ok(());
        };
        if bounds.from.is_some_and(|from| *first < *from)
            || bounds.to.is_some_and(|to| *last >= *to)
        {
            check.add(id, "has keys that its branch does not lead to");
        }
        for (at, (key, child)) in children.iter().enumerate() {
            let next = children.get(at + 1).map(|(key, _)| key.as_slice());
            let below = KeyBounds {
                from: Some(key),
                to: next.or(bounds.to),
            };
            self.check_tree(*child, depth + 1, below, check)?;
        }
        for bucket in buckets {
            self.check_bucket(id, &bucket, depth, check)?;
        }
        Ok(())
    }

    fn check_bucket(
        &mut self,
        id: u64,
        bucket: &[u8],
        depth: usize,
        check: &mut FileCheck,
    ) -> Result<(), S::Error> {
        let Some((head, inline)) = bucket.split_at_checked(16) else {
            check.add(id, "has a truncated bucket");
            return Ok(());
        };
        if read_u64(head, 0) != 0 {
            return self.check_tree(read_u64(head, 0), depth + 1, KeyBounds::default(), check);
        }
        let page = Page {
            id,
            bytes: inline.to_vec(),
        };
        let visit_elements = page
            .visit_elements::<S::Error>(&mut KeyOrderCheck::default(), &mut |_| {
                ControlFlow::Continue(())
            });
        check.record_damage(visit_elements).map(drop)
    }

    fn pages_of(&self, page: &Page) -> u64 {
        page.bytes.len() as u64 / self.page_bytes
    }
}
