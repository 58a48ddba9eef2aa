//! Events as CSV (RFC 4180) in which a spreadsheet finds no formula, whatever users have called their files.

use bytes::Bytes;
use chrono::{DateTime, SecondsFormat};
use dfs_client::FsResult;
use dfs_client::audit_events::Event;
use futures::{Stream, StreamExt, stream};
use std::io;
use std::time::Duration;

/// The server drops what it has buffered when a body fails, so the last row gets this long to leave.
const LAST_ROW_WAIT: Duration = Duration::from_millis(500);
/// Excel needs the byte order mark to read UTF-8.
const HEADER: &str =
    "\u{feff}record,time,identity,uid,address,operation,path,new_path,detail,error,repeats,records\r\n";

/// Escapes what is not UTF-8, and what some spreadsheets begin a new cell at in spite of the quotes.
fn escape(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                ';' => text.push_str(r"\x3b"),
                '"' => text.push_str("\"\""),
                _ if letter == '\\' || letter.is_control() => text.extend(letter.escape_default()),
                _ => text.push(letter),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// An apostrophe keeps a cell from being read as a formula or a number.
fn text_cell(bytes: impl AsRef<[u8]>) -> String {
    let text = escape(bytes.as_ref());
    match text.chars().next() {
        None => text,
        Some(first) if first == '/' || first.is_alphabetic() => format!("\"{text}\""),
        Some(_) => format!("\"'{text}\""),
    }
}

fn line(event: Event) -> String {
    let record = event.record;
    let actor = record.actor.unwrap_or_default();
    let time = DateTime::from_timestamp_millis(event.time_ms.cast_signed()).unwrap_or_default();
    let is_address = actor.address.parse::<std::net::IpAddr>().is_ok();

    let cells = [
        event.number.to_string(),
        time.to_rfc3339_opts(SecondsFormat::Millis, true),
        text_cell(actor.identity),
        actor.uid.map(|uid| uid.to_string()).unwrap_or_default(),
        if is_address { actor.address } else { text_cell(actor.address) },
        text_cell(record.op),
        text_cell(record.path),
        text_cell(record.new_path),
        text_cell(record.detail),
        text_cell(record.error),
        record.repeats.to_string(),
        event.records.to_string(),
    ];
    cells.join(",") + "\r\n"
}

/// A failure breaks the connection. A last row says so too, for a client that keeps what it has received.
pub fn encode(batches: impl Stream<Item = FsResult<Vec<Event>>>) -> impl Stream<Item = io::Result<Bytes>> {
    let rows = batches.flat_map(|batch| {
        stream::iter(match batch {
            Ok(events) => vec![Ok(events.into_iter().map(line).collect())],
            Err(error) => {
                let last_row = text_cell(format!("THIS EXPORT IS INCOMPLETE: {error}")) + "\r\n";
                vec![Ok(last_row), Err(io::Error::other(error))]
            }
        })
    });

    stream::iter([Ok(HEADER.to_owned())]).chain(rows).then(|piece| async {
        if piece.is_err() {
            tokio::time::sleep(LAST_ROW_WAIT).await;
        }
        piece.map(Bytes::from)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_stay_text() {
        for text in ["=1+1", "+1", "-1", "@SUM(A1)", " =1", "＝1", "007", "'a"] {
            assert_eq!(text_cell(text), format!("\"'{text}\""));
        }
        assert_eq!(text_cell("/é,\"a\""), r#""/é,""a""""#);
        assert_eq!(text_cell(b"/a;=1\t=2\r\n=3\\\xff"), r#""/a\x3b=1\t=2\r\n=3\\\xff""#);
    }

    #[tokio::test]
    async fn a_failed_export_says_so_and_ends_with_an_error() {
        let batches = stream::iter([Ok(Vec::new()), Err(dfs_client::ErrorCode::ErrorUnavailable.into())]);
        let pieces: Vec<_> = encode(batches).collect().await;
        assert!(
            matches!(&pieces[..], [.., Ok(row), Err(_)] if row.starts_with(b"\"THIS EXPORT IS INCOMPLETE"))
        );
    }
}
