//! Record by which proxies find each other, in the format of etcd's `naming` package.

use bytes::Bytes;
use fated_proto::mvccpb::KeyValue;
use fated_proxy::{Member, Registration};
use serde_json::{Value, json};

/// Returns the name of this machine. Empty if it has none.
fn hostname() -> String {
    let name = rustix::system::uname();
    name.nodename().to_string_lossy().into_owned()
}

/// Returns this proxy as a member of the list that clients receive.
pub(super) fn member(url: &str) -> Member {
    Member {
        name: hostname(),
        client_ur_ls: vec![url.to_owned()],
        ..Member::default()
    }
}

/// Returns the registration of this proxy.
pub(super) fn record(prefix: &str, url: &str, ttl: i64) -> Registration {
    let metadata = json!({ "name": hostname() }).to_string();
    let value = json!({ "Op": 0, "Addr": url, "Metadata": metadata });
    Registration {
        prefix: Bytes::from(format!("{prefix}/")),
        key: Bytes::from(format!("{prefix}/{url}")),
        value: Bytes::from(value.to_string()),
        ttl,
        read,
    }
}

/// Decodes the record of another proxy. Returns `None` if the value is not such a record.
fn read(pair: &KeyValue) -> Option<Member> {
    let value: Value = serde_json::from_slice(&pair.value).ok()?;
    let address = value.get("Addr")?.as_str()?.to_owned();
    let metadata = value.get("Metadata").and_then(Value::as_str);
    let metadata: Option<Value> = metadata.and_then(|text| serde_json::from_str(text).ok());
    let name = metadata
        .as_ref()
        .and_then(|value| value.get("name")?.as_str());
    Some(Member {
        name: name.unwrap_or_default().to_owned(),
        client_ur_ls: vec![address],
        ..Member::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_registrations_are_decoded() {
        let stored = record("/proxies", "10.0.0.1:23790", 60);
        assert_eq!(&stored.key[..], b"/proxies/10.0.0.1:23790");
        let pair = |value: &Bytes| KeyValue {
            value: value.clone(),
            ..KeyValue::default()
        };
        let found = read(&pair(&stored.value)).unwrap();
        assert_eq!(found, member("10.0.0.1:23790"));
        // The format of Go's `json` package.
        let go = br#"{"Op":0,"Addr":"a:1","Metadata":"{\"name\":\"m\"}"}"#;
        let found = read(&pair(&Bytes::from_static(go))).unwrap();
        assert_eq!((&*found.name, &*found.client_ur_ls[0]), ("m", "a:1"));
        assert_eq!(read(&pair(&Bytes::from_static(b"{}"))), None);
        assert_eq!(read(&pair(&Bytes::from_static(b"\xff"))), None);
    }
}
