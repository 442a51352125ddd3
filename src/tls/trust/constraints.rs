//! Name constraints of CAs (RFC 5280, section 4.2.1.10).
//!
//! Every alternative name of each certificate below a CA with constraints must be permitted and not
//! excluded. Names that cannot be compared with a constraint are rejected.

use std::net::IpAddr;

use crate::der::{DerReader, tag};

/// Maximum number of name comparisons in one handshake. A certificate can have thousands of names,
/// and a CA thousands of constraints.
const COMPARISONS_MAX: usize = 250_000;

/// Alternative names of a certificate, or the names in a list of constraints.
#[derive(Default)]
pub struct GeneralNames<'a> {
    emails: Vec<&'a [u8]>,
    hosts: Vec<&'a [u8]>,
    uris: Vec<&'a [u8]>,
    addresses: Vec<&'a [u8]>,
}

/// The name constraints of a CA.
pub struct NameConstraints<'a> {
    /// Permitted names. All names of a type are permitted if it has no entries.
    permitted: GeneralNames<'a>,
    excluded: GeneralNames<'a>,
}

/// The number of comparisons left in a handshake.
pub struct ComparisonBudget(usize);

impl Default for ComparisonBudget {
    fn default() -> Self {
        Self(COMPARISONS_MAX)
    }
}

impl<'a> GeneralNames<'a> {
    /// Parses the alternative names extension. Returns `None` if it is malformed.
    pub fn read(value: &'a [u8]) -> Option<Self> {
        let mut all = DerReader::from_sequence(value)?;
        let mut found = Self::default();
        while !all.is_empty() {
            let (tag, name) = all.next()?;
            found.add(tag, name);
        }
        let mut addresses = found.addresses.iter();
        addresses
            .all(|name| matches!(name.len(), 4 | 16))
            .then_some(found)
    }

    /// Returns true if there are no names of a supported type.
    pub fn is_empty(&self) -> bool {
        let Self {
            emails,
            hosts,
            uris,
            addresses,
        } = self;
        [emails, hosts, uris, addresses]
            .iter()
            .all(|names| names.is_empty())
    }

    /// Adds a name. Returns false if its type is not supported.
    fn add(&mut self, tag: u8, name: &'a [u8]) -> bool {
        const EMAIL: u8 = tag::context(1);
        const HOST: u8 = tag::context(2);
        const URI: u8 = tag::context(6);
        const ADDRESS: u8 = tag::context(7);
        match tag {
            EMAIL => self.emails.push(name),
            HOST => self.hosts.push(name),
            URI => self.uris.push(name),
            ADDRESS => self.addresses.push(name),
            _ => return false,
        }
        true
    }
}

impl<'a> NameConstraints<'a> {
    /// Parses the name constraints extension. The flag is whether all types of names in it are
    /// supported. Returns `None` if it is malformed.
    pub fn read(value: &'a [u8]) -> Option<(Self, bool)> {
        let mut parts = DerReader::from_sequence(value)?;
        let mut is_supported = true;
        let mut subtrees = |number| {
            let mut names = GeneralNames::default();
            let mut all =
                DerReader::new(parts.expect(tag::constructed(number)).unwrap_or_default());
            while !all.is_empty() {
                let (tag, name) = all.sequence()?.next()?;
                is_supported &= names.add(tag, name);
            }
            let mut masks = names.addresses.iter();
            masks.all(|range| is_range(range)).then_some(names)
        };
        let found = Self {
            permitted: subtrees(0)?,
            excluded: subtrees(1)?,
        };
        parts.is_empty().then_some((found, is_supported))
    }

    /// Returns true if the constraints allow all of these names.
    pub fn allow(&self, names: &GeneralNames<'_>, budget: &mut ComparisonBudget) -> bool {
        let Self {
            permitted,
            excluded,
        } = self;
        let is_valid = |host: &&[u8]| is_host(host);
        names.hosts.iter().all(is_valid)
            && budget.check(
                &names.hosts,
                &permitted.hosts,
                &excluded.hosts,
                host_matches,
            )
            && budget.check(
                &names.addresses,
                &permitted.addresses,
                &excluded.addresses,
                |name, range, _| address_matches(name, range),
            )
            && names.uris.iter().all(|uri| uri_host(uri).is_some())
            && budget.check(
                &names.uris,
                &permitted.uris,
                &excluded.uris,
                |uri, host, subtree| {
                    uri_host(uri).is_some_and(|name| host_matches(name, host, subtree))
                },
            )
            && names.emails.iter().all(|email| mailbox(email).is_some())
            && budget.check(
                &names.emails,
                &permitted.emails,
                &excluded.emails,
                email_matches,
            )
    }
}

/// The list that contains a constraint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SubtreeKind {
    Permitted,
    Excluded,
}

impl ComparisonBudget {
    /// Returns true if each name matches a permitted constraint, if there are any, and no excluded
    /// one.
    fn check(
        &mut self,
        names: &[&[u8]],
        permitted: &[&[u8]],
        excluded: &[&[u8]],
        matches: impl Fn(&[u8], &[u8], SubtreeKind) -> bool,
    ) -> bool {
        let count = names.len().saturating_mul(permitted.len() + excluded.len());
        let Some(budget) = self.0.checked_sub(count) else {
            return false;
        };
        self.0 = budget;
        names.iter().all(|name| {
            let mut permitted_ones = permitted.iter();
            let mut excluded_ones = excluded.iter();
            (permitted.is_empty()
                || permitted_ones
                    .any(|constraint| matches(name, constraint, SubtreeKind::Permitted)))
                && !excluded_ones.any(|constraint| matches(name, constraint, SubtreeKind::Excluded))
        })
    }
}

/// Returns true if a host equals the domain of a constraint or is a subdomain. A constraint that
/// starts with a dot only matches subdomains.
fn host_matches(name: &[u8], constraint: &[u8], subtree: SubtreeKind) -> bool {
    // `*.a.example` is excluded if `b.a.example` is, because it includes that host.
    if let (SubtreeKind::Excluded, [b'*', parent @ ..]) = (subtree, name)
        && let Some(dot) = constraint.iter().position(|byte| *byte == b'.')
        && constraint[dot..].eq_ignore_ascii_case(parent)
    {
        return true;
    }
    let Some((prefix, end)) = name
        .len()
        .checked_sub(constraint.len())
        .map(|length| name.split_at(length))
    else {
        return false;
    };
    let is_label_boundary =
        prefix.is_empty() || prefix.ends_with(b".") || constraint.starts_with(b".");
    constraint.is_empty() || (is_label_boundary && end.eq_ignore_ascii_case(constraint))
}

fn address_matches(name: &[u8], range: &[u8]) -> bool {
    let (address, mask) = range.split_at(range.len() / 2);
    let parts = name.iter().zip(address).zip(mask);
    name.len() == address.len()
        && parts
            .into_iter()
            .all(|((name, address), mask)| name & mask == address & mask)
}

/// Returns true if the bytes are an address and a valid network mask of the same length.
fn is_range(range: &[u8]) -> bool {
    let mask = &range[range.len() / 2..];
    let ones = mask.iter().map(|byte| byte.leading_ones()).sum::<u32>();
    let set = mask.iter().map(|byte| byte.count_ones()).sum::<u32>();
    let whole = usize::try_from(ones / 8).expect("at most sixteen");
    matches!(range.len(), 8 | 32) && ones == set && mask[..whole].iter().all(|byte| *byte == 0xff)
}

fn email_matches(name: &[u8], constraint: &[u8], subtree: SubtreeKind) -> bool {
    let Some((user, host)) = mailbox(name) else {
        return subtree == SubtreeKind::Excluded;
    };
    match mailbox(constraint) {
        Some((local_part, at)) => local_part == user && at.eq_ignore_ascii_case(host),
        None => host_matches(host, constraint, subtree),
    }
}

/// Splits an email address at the last `@`. Returns `None` if it is invalid.
fn mailbox(email: &[u8]) -> Option<(&[u8], &[u8])> {
    let at = email.iter().rposition(|byte| *byte == b'@')?;
    let (user, host) = (&email[..at], &email[at + 1..]);
    (!user.is_empty() && !host.is_empty() && is_host(host)).then_some((user, host))
}

/// Returns the host of a URI, or `None` if it has none or an IP address, which match no constraint.
fn uri_host(uri: &[u8]) -> Option<&[u8]> {
    let uri = std::str::from_utf8(uri).ok()?;
    let (_, rest) = uri.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next()?;
    let host = authority.rsplit('@').next()?;
    let host = match host.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => host,
    };
    let is_name = !host.is_empty() && !host.starts_with('[') && host.parse::<IpAddr>().is_err();
    (is_name && is_host(host.as_bytes())).then_some(host.as_bytes())
}

/// Returns true if the name has no empty labels and only printable ASCII characters.
fn is_host(name: &[u8]) -> bool {
    let mut labels = name.split(|byte| *byte == b'.');
    name.is_empty()
        || (labels.all(|label| !label.is_empty()) && name.iter().all(u8::is_ascii_graphic))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_fit_constraints_by_whole_labels() {
        for (name, constraint, permitted, excluded) in [
            ("a.example", "a.example", true, true),
            ("b.A.example", "a.example", true, true),
            ("ba.example", "a.example", false, false),
            ("a.example", ".a.example", false, false),
            ("b.a.example", ".a.example", true, true),
            ("example", "a.example", false, false),
            ("*.a.example", "a.example", true, true),
            ("*.a.example", "b.a.example", false, true),
            ("anything", "", true, true),
        ] {
            let matches = |subtree| host_matches(name.as_bytes(), constraint.as_bytes(), subtree);
            assert_eq!(
                matches(SubtreeKind::Permitted),
                permitted,
                "{name} {constraint}"
            );
            assert_eq!(
                matches(SubtreeKind::Excluded),
                excluded,
                "{name} {constraint}"
            );
        }
    }

    #[test]
    fn addresses_fit_ranges() {
        let range = [10, 1, 0, 0, 255, 255, 0, 0];
        assert!(is_range(&range) && address_matches(&[10, 1, 2, 3], &range));
        assert!(!address_matches(&[10, 2, 2, 3], &range));
        assert!(!address_matches(&[10; 16], &range));
        for wrong in [
            &[10, 1, 0, 0, 255, 0, 255, 0][..],
            &[0; 7],
            &[10, 1, 0, 0, 0, 255, 0, 0],
        ] {
            assert!(!is_range(wrong), "{wrong:?}");
        }
        assert!(is_range(&[0; 8]));
    }

    #[test]
    fn uris_and_emails_have_a_host() {
        let host = |uri: &str| uri_host(uri.as_bytes()).map(<[u8]>::to_vec);
        assert_eq!(
            host("https://u@a.example:1/b?c"),
            Some(b"a.example".to_vec())
        );
        assert_eq!(host("spiffe://cluster/etcd"), Some(b"cluster".to_vec()));
        for without in [
            "urn:a",
            "https:///a",
            "https://10.0.0.1/",
            "https://[::1]:1/",
        ] {
            assert_eq!(host(without), None, "{without}");
        }
        let matches = |name: &str, constraint: &str| {
            email_matches(
                name.as_bytes(),
                constraint.as_bytes(),
                SubtreeKind::Permitted,
            )
        };
        assert!(matches("a@b.example", "a@B.example") && matches("a@b.example", "b.example"));
        assert!(!matches("a@b.example", "c@b.example") && !matches("a@b.example", "c.example"));
    }

    #[test]
    fn comparisons_are_bounded() {
        let names = GeneralNames {
            hosts: vec![b"a"; 1000],
            ..GeneralNames::default()
        };
        let permitted = GeneralNames {
            hosts: vec![b"a"; 1000],
            ..GeneralNames::default()
        };
        let constraints = NameConstraints {
            permitted,
            excluded: GeneralNames::default(),
        };
        assert!(!constraints.allow(&names, &mut ComparisonBudget::default()));
        assert!(constraints.allow(&names, &mut ComparisonBudget(1_000_000)));
    }
}
