//! Selects the lines of a trace that are relevant for a failure.
//!
//! Omits frequent lines (heartbeats and successful disk operations), and lines of members that the
//! message does not name, if it names any. Lines of the world itself, which describe faults, are
//! always kept.

use fated_sim_engine::trace::ROUTINE_KINDS;

/// Returns the last relevant lines for a message, at most `most`.
pub fn relevant_lines<'a>(lines: &'a [String], message: &str, most: usize) -> Vec<&'a str> {
    let named = mentioned_members(message);
    let is_relevant = |line: &&'a str| {
        let member = line.split_whitespace().nth(2);
        let member = member.and_then(|hex| u64::from_str_radix(hex, 16).ok());
        match member {
            None | Some(0) => true,
            Some(member) if !named.is_empty() && !named.contains(&member) => false,
            Some(_) => !kind_of(line).is_some_and(|kind| ROUTINE_KINDS.contains(&kind)),
        }
    };
    let lines = lines.iter().rev().map(String::as_str);
    let mut found: Vec<&str> = lines.filter(is_relevant).take(most).collect();
    found.reverse();
    found
}

/// Returns the kind of the event or effect in a line.
fn kind_of(line: &str) -> Option<&str> {
    let words = line.split_whitespace();
    words.skip_while(|word| !["<-", "->"].contains(word)).nth(1)
}

/// Returns the IDs of the members that a message names.
pub fn mentioned_members(message: &str) -> Vec<u64> {
    let parts = message.split("MemberId(").skip(1);
    let ids = parts.filter_map(|rest| rest.split(')').next()?.parse().ok());
    ids.collect()
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::relevant_lines as relevant;

#[cfg(test)]
mod tests {
    use super::*;

    fn line(member: u64, what: &str) -> String {
        format!("       1        2775061 {member:016x} follower      t2   c102 {what}")
    }

    /// Goal: the result contains the last lines about the named members and the world.
    #[test]
    fn lines_of_named_members_are_kept() {
        let lines = [
            line(10, "<- Vote"),
            line(11, "<- Append"),
            line(0, "isolate"),
            line(10, "<- DiskDone ticket=7"),
            line(10, "killed"),
        ];
        let shown = relevant_lines(&lines, "MemberId(10) went from term 2 to 1", 9);
        assert_eq!(shown, [&lines[0], &lines[2], &lines[4]]);
        let shown = relevant_lines(&lines, "nobody is named", 9);
        assert_eq!(shown, [&lines[0], &lines[1], &lines[2], &lines[4]]);
        assert_eq!(relevant_lines(&lines, "", 1), [&lines[4]]);
    }
}
