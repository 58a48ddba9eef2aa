//! `dfs keys`: enables encryption at rest, rotates its keys, and shows the data under each key.

use crate::admin::KeyFile;
use crate::context::Context;
use crate::output::table;
use crate::{Result, format, json};
use dfs_client::v1::keys_request::Action;
use dfs_client::v1::{KeyUsage, KeysReply, KeysRequest};

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Encrypt new data and backups from now on, and existing data in the background; this cannot be undone
    Enable {
        #[command(flatten)]
        key: KeyFile,
    },
    /// Switch to a new data key and rewrite existing data in the background; also adopt a new wrapping key,
    /// if the masters have one
    Rotate {
        /// Only adopt the first key of the masters' wrapping_key_file or wrapping_key_command; no data is
        /// rewritten
        #[arg(long)]
        wrapping_key: bool,
        #[command(flatten)]
        key: KeyFile,
    },
    /// List the data keys and the bytes left under each
    Ls {
        #[command(flatten)]
        key: KeyFile,
    },
}

pub async fn run(context: &Context, command: Command) -> Result {
    let (action, key) = match command {
        Command::Enable { key } => (Action::Enable, key),
        Command::Rotate { wrapping_key: true, key } => (Action::Rewrap, key),
        Command::Rotate { wrapping_key: false, key } => (Action::Rotate, key),
        Command::Ls { key } => (Action::List, key),
    };

    let request = KeysRequest { action: action.into(), ..Default::default() };
    let reply = context.scanning_admin(&key)?.call(request).await?;

    let KeysReply { current, wrapping_key, wrapping_key_source: source, changed, .. } = &reply;
    let outcome = match action {
        _ if context.output.json => return context.output.value(&to_json(&reply)),
        Action::List => return context.output.text(&listing(&reply)),
        Action::Enable if !changed => "the cluster is encrypted already".to_owned(),
        Action::Rewrap if !changed => {
            format!("nothing changed: the first key in {source} is the wrapping key already")
        }
        Action::Rewrap => {
            "the wrapping key was replaced; earlier backups still need the earlier key".to_owned()
        }
        Action::Enable | Action::Rotate => {
            format!(
                "new data is encrypted with data key {current}; \
                 existing data is rewritten in the background (see `dfs keys ls`)"
            )
        }
    };

    let advice = format!(
        "keep a copy of wrapping key {wrapping_key} ({source}) outside the cluster: \
         no file or backup can be read without it"
    );

    // Unlike a summary, the advice also goes to a pipe or a log.
    if context.output.quiet { Ok(()) } else { context.output.text(&format!("{outcome}\n{advice}\n")) }
}

fn state(reply: &KeysReply, key: &KeyUsage) -> &'static str {
    match (key.live_bytes, key.stored_bytes) {
        _ if key.id == reply.current => "current",
        (0, 0) => "retired",
        (0, _) => "unused",
        _ => "retiring",
    }
}

fn listing(reply: &KeysReply) -> String {
    if reply.current == 0 {
        return "the cluster is not encrypted: `dfs keys enable` encrypts it\n".to_owned();
    }

    let row = |key: &KeyUsage| {
        let (name, created) = match key.id {
            0 => ("plain".to_owned(), "-".to_owned()),
            id => (id.to_string(), format::local_time(key.created)),
        };
        vec![
            name,
            state(reply, key).to_owned(),
            format::size(key.live_bytes),
            format::size(key.stored_bytes),
            created,
        ]
    };

    let rows: Vec<_> = reply.keys.iter().map(row).collect();
    let keys = table(&[">KEY", "STATE", ">BYTES", ">STORED", "CREATED"], &rows);
    format!("wrapping key {} ({})\n{keys}", reply.wrapping_key, reply.wrapping_key_source)
}

fn to_json(reply: &KeysReply) -> json::Keys {
    let data_key = |key: &KeyUsage| json::DataKey {
        id: key.id,
        state: state(reply, key),
        bytes: key.live_bytes,
        stored_bytes: key.stored_bytes,
        chunks: key.chunks,
        created: key.created.map(json::Time::new),
    };
    let encrypted = reply.current != 0;
    json::Keys {
        encrypted,
        changed: reply.changed,
        current: encrypted.then_some(reply.current),
        wrapping_key: encrypted.then(|| reply.wrapping_key.clone()),
        wrapping_key_source: encrypted.then(|| reply.wrapping_key_source.clone()),
        keys: reply.keys.iter().map(data_key).collect(),
    }
}
