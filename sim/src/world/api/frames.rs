//! A client that writes its own HTTP/2 frames: legal ones that libraries avoid, invalid ones, and
//! floods. Each line of `frames.txt` has the reaction that RFC 9113 or a limit requires.
//!
//! A frame is `KIND/flags/stream/payload`. A payload joins parts with `+`: hexadecimal bytes, which
//! `^N` repeats, header fields `name=value`, and the names in [`part`]. Frames that are joined with
//! commas are repeated together by `*N`. `first` omits the initial SETTINGS.
//!
//! A regular call follows each case, and must be answered unless the connection ends.

use std::{collections::BTreeMap, time::Duration};

use bytes::{Buf, BufMut};
use fated_core::kernel::Entropy;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::{
    connection::{Allowance::Long, CallError, CallResult},
    episodes::{Episode, KEEP_ALIVE, RANGE},
    process::PING_TIMEOUT,
};
use crate::plan::draw;

const CASES: &str = include_str!("frames.txt");
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Names of the kinds of frames, in the order of their numbers.
const KINDS: &str =
    "DATA HEADERS PRIORITY RESET SETTINGS PUSH PING GOAWAY WINDOW CONTINUATION UNKNOWN";
const LAST_CALL: &str = "HEADERS/4/30001/call WINDOW/0/30001/00001000 DATA/1/30001/key";
const LAST_STREAM: u32 = 30001;
/// Capacity of the socket. It holds each case.
const SOCKET_BYTES: usize = 4 << 20;

/// Returns a part of a payload.
fn part(text: &str) -> Vec<u8> {
    let parts = |text: &str| text.split('+').flat_map(part).collect();
    let string = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    match (text, text.split_once('='), text.split_once('^')) {
        ("post", ..) => part("8386"),
        ("range", ..) => part(&format!(":path=/{RANGE}")),
        ("grpc", ..) => parts("content-type=application/grpc+te=trailers"),
        ("call", ..) => parts("post+range+grpc"),
        ("renew", ..) => parts(&format!("post+:path=/{KEEP_ALIVE}+grpc")),
        // Messages: a serializable read, and the renewal of a lease that does not exist.
        ("key", ..) => part("00000000050a017e3801"),
        ("lease", ..) => part("00000000020807"),
        (_, Some((name, value)), _) => [vec![0], string(name), string(value)].concat(),
        (_, _, Some((hex, count))) => part(hex).repeat(number(count, 10)),
        _ => Vec::from_iter((0..text.len() / 2).map(|at| number(&text[2 * at..][..2], 16) as u8)),
    }
}

fn number(text: &str, radix: u32) -> usize {
    usize::from_str_radix(text, radix).expect("the cases are well-formed")
}

/// Returns the bytes of frames, and the number of them that must be acknowledged.
fn encode(frames: &str) -> (Vec<u8>, usize) {
    let (mut bytes, mut acknowledged, mut stream) = (PREFACE.to_vec(), 0, 0);
    for group in frames.split_whitespace() {
        let (group, count) = group.split_once('*').unwrap_or((group, "1"));
        for frame in (0..number(count, 10)).flat_map(|_| group.split(',')) {
            let [kind, flags, id, payload] = Vec::from_iter(frame.splitn(4, '/'))[..] else {
                panic!("{frame} is not a frame");
            };
            acknowledged += usize::from(matches!(kind, "SETTINGS" | "PING") && flags == "0");
            stream = match id {
                "next" => (stream + 1) | 1,
                "same" => stream,
                _ => number(id, 10),
            };
            let payload = Vec::from_iter(payload.split('+').flat_map(part));
            let kind = KINDS.split(' ').position(|name| name == kind);
            bytes.put_uint(payload.len() as u64, 3);
            bytes.put_u8(kind.expect("a known kind") as u8);
            bytes.put_u8(number(flags, 16) as u8);
            bytes.put_u32(stream as u32);
            bytes.extend(payload);
        }
    }
    (bytes, acknowledged)
}

/// Reads frames until the expected reaction could have arrived, and describes the actual one.
async fn read_reaction(
    socket: &mut DuplexStream,
    expected: &str,
    mut unacknowledged: usize,
) -> io::Result<String> {
    let (mut reactions, mut bodies) = (Vec::new(), BTreeMap::<u32, Vec<u8>>::new());
    let (mut is_served, mut was_pinged) = (false, false);
    let count = expected
        .split_once('*')
        .map_or(usize::from(expected != "none"), |it| number(it.1, 10));
    while !is_served || reactions.len() < count {
        let mut head = [0; 9];
        match socket.read_exact(&mut head).await {
            Err(_) if was_pinged => return Ok("timeout".to_owned()),
            result => result?,
        };
        let mut payload = vec![0; draw::usize((&head[..]).get_uint(3))];
        socket.read_exact(&mut payload).await?;
        let (is_flagged, stream) = (head[4] & 1 == 1, (&head[5..]).get_u32());
        let code = |at: usize| (&payload[at..]).get_u32();
        match KINDS.split(' ').nth(head[3].into()).unwrap_or_default() {
            "DATA" if !is_flagged => bodies.entry(stream).or_default().extend(payload),
            "DATA" | "HEADERS" if is_flagged => {
                let body = bodies.remove(&stream).unwrap_or_default();
                let (mut rest, mut messages) = (&body[..], 0);
                while !rest.is_empty() {
                    let length = rest.get(1..5).map(|mut it| it.get_u32() as usize);
                    let later = length.and_then(|length| rest.get(5 + length..));
                    rest = later.expect("a stream ends between two messages");
                    messages += 1;
                }
                is_served |= stream == LAST_STREAM;
                let is_regular = (stream, messages) == (LAST_STREAM, 1);
                reactions.extend((!is_regular).then(|| format!("answer {messages}")));
            }
            "RESET" if code(0) != 0 => reactions.push(format!("reset {}", code(0))),
            "SETTINGS" | "PING" if is_flagged => unacknowledged = unacknowledged.wrapping_sub(1),
            "PING" => was_pinged = true,
            "GOAWAY" if payload.ends_with(b"holds the most") => return Ok("evicted".to_owned()),
            "GOAWAY" => {
                let reaction = format!("goaway {}", code(4));
                let rest = socket.read_to_end(&mut Vec::new()).await?;
                return Ok(reaction + if rest > 0 { " and more" } else { "" });
            }
            _ => {}
        }
    }
    reactions.extend((unacknowledged != 0).then(|| "wrong acknowledgements".to_owned()));
    reactions.extend(reactions.is_empty().then(|| "none".to_owned()));
    let count = reactions.len();
    reactions.dedup();
    Ok(reactions.join(", ")
        + &if count > 1 {
            format!("*{count}")
        } else {
            String::new()
        })
}

/// Sends a random case on a connection of its own, and checks the reaction.
pub(super) async fn send_case(episode: &Episode, mut entropy: Entropy) -> CallResult {
    let cases = CASES.lines().filter(|line| !line.starts_with('#'));
    let cases = Vec::from_iter(cases.filter_map(|line| line.split_once(':')));
    let (expected, frames) = cases[draw::index(cases.len(), &mut entropy)];
    let (bytes, acknowledged) = encode(&match frames.strip_prefix(" first") {
        Some(frames) => format!("{frames} {LAST_CALL}"),
        None => format!("SETTINGS/0/0/ {frames} {LAST_CALL}"),
    });
    let connection = episode.connect(0)?;
    let (before, user) = (connection.status(), episode.has_users.then_some("root"));
    let mut socket = (connection.port.accept(SOCKET_BYTES, 1, user)).ok_or(CallError::Refused)?;
    let exchange = async {
        // A flood counts only within one read.
        let is_split = !frames.contains('*') && entropy.one_in(2);
        let size = (1 + draw::index(bytes.len(), &mut entropy)).max(bytes.len() / 8);
        for piece in bytes.chunks(if is_split { size } else { bytes.len() }) {
            // The server may already have reacted, and closed the connection.
            let _ = socket.write_all(piece).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        read_reaction(&mut socket, expected, acknowledged).await
    };
    let reaction = connection.within(Long, frames, exchange).await;
    let after = connection.status();
    let is_disturbed = (after.failures, after.excuses) != (before.failures, before.excuses);
    // The client answers no ping, not even while it waits for the core.
    let busy = (after.wall.saturating_sub(before.wall))
        .saturating_sub(Duration::from_nanos(after.idle_nanos - before.idle_nanos));
    if is_disturbed || after.is_cut || after.is_stopping || busy > PING_TIMEOUT / 2 {
        return Ok(());
    }
    // Beside other large cases, hundreds of open calls can exceed the lowered memory.
    let is_tight = episode.plan.overload.bounds.contains_key("client memory");
    match reaction {
        Ok(reaction) if reaction == "evicted" && is_tight && expected == "answer 0*290" => {}
        Ok(reaction) if reaction == expected => connection.count("api: own frames answered"),
        other => drop(connection.malformed(format!("{other:?}, not {expected}, for{frames}"))),
    }
    Ok(())
}
