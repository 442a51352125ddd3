//! Output of keys, values and events.

use std::fmt::Write;

use fated_proto::{
    etcdserverpb::{
        DeleteRangeResponse, PutResponse, RangeResponse, ResponseOp, TxnResponse, WatchResponse,
        response_op::Response,
    },
    mvccpb::{KeyValue, event::EventType},
};
use prost::Message;

use super::{Printable, Printer, json, lines::FieldLines};

/// Appends key and value, each on its own line.
fn pair(printer: &Printer, pair: &KeyValue, out: &mut Vec<u8>) {
    if !printer.values_only {
        text(printer, &pair.key, out);
    }
    text(printer, &pair.value, out);
}

fn text(printer: &Printer, bytes: &[u8], out: &mut Vec<u8>) {
    if printer.hex {
        for byte in bytes {
            out.extend_from_slice(format!("\\x{byte:02x}").as_bytes());
        }
    } else {
        out.extend_from_slice(bytes);
    }
    out.push(b'\n');
}

impl Printable for RangeResponse {
    fn simple(&self, printer: &Printer, out: &mut Vec<u8>) {
        for kv in &self.kvs {
            pair(printer, kv, out);
        }
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        lines.header(self.header.as_ref());
        for kv in &self.kvs {
            lines.pair("", kv);
        }
        lines.add("More", self.more);
        lines.add("Count", self.count);
        Some(())
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("RangeResponse", self.encode_to_vec()))
    }
}

impl Printable for PutResponse {
    fn simple(&self, printer: &Printer, out: &mut Vec<u8>) {
        out.extend_from_slice(b"OK\n");
        if let Some(previous) = &self.prev_kv {
            pair(printer, previous, out);
        }
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        lines.header(self.header.as_ref());
        if let Some(previous) = &self.prev_kv {
            lines.pair("Prev", previous);
        }
        Some(())
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("PutResponse", self.encode_to_vec()))
    }
}

impl Printable for DeleteRangeResponse {
    fn simple(&self, printer: &Printer, out: &mut Vec<u8>) {
        out.extend_from_slice(format!("{}\n", self.deleted).as_bytes());
        for previous in &self.prev_kvs {
            pair(printer, previous, out);
        }
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        lines.header(self.header.as_ref());
        lines.add("Deleted", self.deleted);
        for previous in &self.prev_kvs {
            lines.pair("Prev", previous);
        }
        Some(())
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("DeleteRangeResponse", self.encode_to_vec()))
    }
}

impl Printable for TxnResponse {
    fn simple(&self, printer: &Printer, out: &mut Vec<u8>) {
        let outcome: &[u8] = if self.succeeded {
            b"SUCCESS\n"
        } else {
            b"FAILURE\n"
        };
        out.extend_from_slice(outcome);
        for response in &self.responses {
            out.push(b'\n');
            match &response.response {
                Some(Response::ResponseRange(response)) => response.simple(printer, out),
                Some(Response::ResponsePut(response)) => response.simple(printer, out),
                Some(Response::ResponseDeleteRange(response)) => response.simple(printer, out),
                Some(Response::ResponseTxn(response)) => response.simple(printer, out),
                None => {}
            }
        }
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        lines.header(self.header.as_ref());
        lines.add("Succeeded", self.succeeded);
        for response in &self.responses {
            match &response.response {
                Some(Response::ResponseRange(response)) => response.fields(lines)?,
                Some(Response::ResponsePut(response)) => response.fields(lines)?,
                Some(Response::ResponseDeleteRange(response)) => response.fields(lines)?,
                Some(Response::ResponseTxn(response)) => response.fields(lines)?,
                None => {}
            }
        }
        Some(())
    }

    fn json(&self, hex: bool) -> Option<String> {
        let mut parts = Vec::new();
        if let Some(header) = &self.header {
            parts.push(format!(
                "\"header\":{}",
                json::message("ResponseHeader", header)
            ));
        }
        if self.succeeded {
            parts.push("\"succeeded\":true".to_owned());
        }
        if !self.responses.is_empty() {
            let responses: Vec<String> = self
                .responses
                .iter()
                .map(|op| op_to_json(op, hex))
                .collect();
            parts.push(format!("\"responses\":[{}]", responses.join(",")));
        }
        Some(format!("{{{}}}", parts.join(",")))
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        Some(("TxnResponse", self.encode_to_vec()))
    }
}

fn op_to_json(response: &ResponseOp, hex: bool) -> String {
    let (name, text) = match &response.response {
        Some(Response::ResponseRange(response)) => ("response_range", response.json(hex)),
        Some(Response::ResponsePut(response)) => ("response_put", response.json(hex)),
        Some(Response::ResponseDeleteRange(response)) => {
            ("response_delete_range", response.json(hex))
        }
        Some(Response::ResponseTxn(response)) => ("response_txn", response.json(hex)),
        None => return "{\"Response\":{}}".to_owned(),
    };
    format!(
        "{{\"Response\":{{\"{name}\":{}}}}}",
        text.unwrap_or_default()
    )
}

impl Printable for WatchResponse {
    fn simple(&self, printer: &Printer, out: &mut Vec<u8>) {
        for event in &self.events {
            out.extend_from_slice(type_name(event.r#type()).as_bytes());
            out.push(b'\n');
            if let Some(previous) = &event.prev_kv {
                pair(printer, previous, out);
            }
            pair(
                printer,
                event.kv.as_ref().unwrap_or(&KeyValue::default()),
                out,
            );
        }
    }

    fn fields(&self, lines: &mut FieldLines) -> Option<()> {
        lines.header(self.header.as_ref());
        for event in &self.events {
            lines.add("Type", type_name(event.r#type()));
            if let Some(previous) = &event.prev_kv {
                lines.pair("Prev", previous);
            }
            lines.pair("", event.kv.as_ref().unwrap_or(&KeyValue::default()));
        }
        Some(())
    }

    fn json(&self, _: bool) -> Option<String> {
        let header = self
            .header
            .as_ref()
            .map(|header| json::message("ResponseHeader", header));
        let header = header.as_deref().unwrap_or("null");
        let mut text = format!("{{\"Header\":{header},\"Events\":");
        let ended = self.canceled && self.events.is_empty();
        let events: Vec<String> = self
            .events
            .iter()
            .map(|event| json::message("Event", event))
            .collect();
        let _ = write!(
            text,
            "{},\"CompactRevision\":{},\"Canceled\":{},\"Created\":{},\"CancelReason\":{}}}",
            if ended {
                "null".to_owned()
            } else {
                format!("[{}]", events.join(","))
            },
            self.compact_revision,
            self.canceled,
            self.created,
            json::string(&self.cancel_reason)
        );
        Some(text)
    }

    fn wire(&self) -> Option<(&'static str, Vec<u8>)> {
        // Watch ids are internal to the client.
        let without_id = Self {
            watch_id: 0,
            cancel_reason: String::new(),
            ..self.clone()
        };
        Some(("WatchResponse", without_id.encode_to_vec()))
    }
}

/// Returns `PUT` or `DELETE`.
pub fn type_name(event: EventType) -> &'static str {
    match event {
        EventType::Put => "PUT",
        EventType::Delete => "DELETE",
    }
}
