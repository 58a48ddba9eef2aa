//! `dfs audit verify`: checks the hash chain on this machine, and optionally against an anchor from an
//! earlier check.

use super::pages::Pages;
use crate::context::Context;
use crate::error::CliError;
use crate::{Result, json};
use dfs_client::v1::AuditState;
use dfs_proto::monitor::chain::{Verifier, decode};

/// A number of records, and the hash of the log when it had that many.
#[derive(Clone, Debug)]
pub struct Anchor(u64, Vec<u8>);

pub fn anchor(text: &str) -> Result<Anchor, &'static str> {
    let parse = |(next, hash): (&str, &str)| Some(Anchor(next.parse().ok()?, hex::decode(hash).ok()?));
    text.trim().split_once(':').and_then(parse).ok_or("expected NUMBER:HASH, as `dfs audit verify` prints it")
}

pub async fn run(context: &Context, mut pages: Pages<'_>, anchor: Option<Anchor>) -> Result {
    let mut verifier = Verifier::default();
    let mut state = AuditState::default();
    let is_anchor = |next: u64, hash: &[u8]| {
        anchor.as_ref().is_some_and(|anchor| (anchor.0, &anchor.1[..]) == (next, hash))
    };

    let mut is_anchored = false;
    while let Some((page, from)) = pages.next().await? {
        state = page.state.unwrap_or_default();
        // Retention has overtaken this reader.
        if from.is_some_and(|from| from < state.first) {
            verifier = Verifier::default();
            is_anchored = false;
        }
        for stored in &page.blocks {
            let block = verifier.add(stored).and_then(|_| decode(stored)).map_err(CliError::Failed)?;
            is_anchored |= is_anchor(block.first, &block.previous);
        }
    }

    verifier.finish(&state).map_err(CliError::Failed)?;
    is_anchored |= is_anchor(state.next, &state.head);
    match anchor.filter(|_| !is_anchored) {
        Some(Anchor(next, _)) if next < state.first => {
            return Err(CliError::Failed(format!(
                "the anchor cannot be checked: the audit log begins with record {}",
                state.first
            )));
        }
        Some(_) => {
            return Err(CliError::Failed(
                "the audit log does not match the anchor: it was rewritten, or restored from a backup"
                    .to_owned(),
            ));
        }
        None => {}
    }

    let records = state.next.saturating_sub(state.first);
    let anchor = format!("{}:{}", state.next, hex::encode(&state.head));
    if context.output.json {
        return context.output.value(&json::AuditVerified {
            intact: true,
            first: state.first,
            records,
            anchor,
        });
    }
    context.output.text(&format!("the audit log is intact: {records} records, anchor {anchor}\n"))
}
