//! `dfs stat`: shows a file's attributes and, optionally, its slices and chunks.

use super::storage;
use crate::context::Context;
use crate::each::Each;
use crate::error::{About, CliError};
use crate::file_access::{Last, Remote};
use crate::format::accounts::{group_name, user_name};
use crate::{Result, format, json};
use dfs_client::v1::{Attr, ChunkAccess, GetSlices, Kind, Layout, Slice, StorageReport, answer, query};
use dfs_client::{InodeNo, OpenFlags};
use dfs_proto::limits::LAYOUT_SLICES_MAX;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<OsString>,
    /// Follow symlinks
    #[arg(short = 'L', long)]
    dereference: bool,
    /// Show the data layout: slices, chunks, and each chunk's replication factor and replicas
    #[arg(short, long)]
    chunks: bool,
}

pub async fn run(context: &Context, args: Args) -> Result {
    context
        .with_remote(async |remote| {
            let mut each = Each::new();
            let mut values = Vec::new();
            for path in &args.paths {
                if let Some(value) = each.record(stat_path(context, remote, path.as_bytes(), &args).await)? {
                    values.push(value);
                }
            }

            if context.output.json {
                context.output.value(&values)?;
            }
            each.finish()
        })
        .await
}

async fn stat_path(context: &Context, remote: &Remote, path: &[u8], args: &Args) -> Result<json::Stat> {
    let last = if args.dereference { Last::Follow } else { Last::Keep };
    let (_, attr) = remote.existing(path, last).await?;
    let shown = format::name(path);
    let target = match attr.kind() {
        Kind::Symlink => Some(remote.client.readlink(InodeNo(attr.ino)).await.about(&shown)?),
        _ => None,
    };
    let mut value = json::Stat {
        file: json::File::new(path, &attr, target.as_deref()),
        storage: json::FileStorage::default(),
        slices: None,
    };
    let mut text = to_text(path, &attr, target.as_deref());

    if attr.kind() == Kind::File || attr.erasure.is_some() || attr.tier.is_some() || attr.classes.is_some() {
        let report = storage::report(remote, InodeNo(attr.ino)).await.about(&shown)?;
        text.push_str(&storage_text(&attr, &report));
        value.storage = storage_json(&attr, &report);
    }

    if args.chunks && attr.kind() == Kind::File {
        // Where its bytes are is for those who may read them.
        let flags = OpenFlags { read: true, ..OpenFlags::default() };
        let open = remote.client.open(&remote.cred, InodeNo(attr.ino), flags).await.about(&shown)?;
        let layout = fetch_layout(remote, &attr, &shown).await;
        remote.client.release(open).await.about(&shown)?;
        let (slices, chunks) = layout?;
        text.push_str(&layout_text(&slices, &chunks));
        value.slices = Some(layout_json(&slices, &chunks));
    }

    if !context.output.json {
        context.output.text(&text)?;
    }
    Ok(value)
}

fn to_text(path: &[u8], attr: &Attr, target: Option<&[u8]>) -> String {
    let name = match target {
        Some(target) => format!("{} -> {}", format::name(path), format::name(target)),
        None => format::name(path),
    };
    format!(
        "  File: {name}\n  Kind: {:<18} Inode: {:<12} Links: {}\n  Size: {:<17} Blocks: {:<12} Version: {}\n\
         Access: {:04o} {:<12}  Uid: {:<14} Gid: {}\nAccess: {}\nModify: {}\nChange: {}\n Birth: {}\n",
        format::kind(attr.kind()),
        attr.ino,
        attr.nlink,
        attr.size,
        attr.blocks,
        attr.version,
        attr.mode,
        format::mode(attr),
        with_name(attr.uid, &user_name(attr.uid)),
        with_name(attr.gid, &group_name(attr.gid)),
        format::utc_time(attr.atime),
        format::utc_time(attr.mtime),
        format::utc_time(attr.ctime),
        format::utc_time(attr.btime),
    )
}

/// As in "1000 (ann)". `name` may be the number again.
fn with_name(id: u32, name: &str) -> String {
    if name == id.to_string() { name.to_owned() } else { format!("{id} ({name})") }
}

/// The policy, and a file's bytes by form.
fn storage_text(attr: &Attr, report: &StorageReport) -> String {
    let after = |seconds: u32| {
        if seconds == 0 { String::new() } else { format!(" after {}", format::duration(seconds.into())) }
    };

    let mut text = String::new();
    let classes = attr.classes.unwrap_or_default();
    if let Some(class) = classes.hot().name() {
        text += &format!("Policy: class {class}{}\n", if classes.is_strict { ", strict" } else { "" });
    }
    if let Some(class) = classes.cold().name() {
        text += &format!("Policy: cold class {class}{}\n", after(classes.cold_after_s));
    }
    if classes.counts_reads {
        text += "Policy: reads restart the delays\n";
    }
    if let Some(code) = attr.erasure {
        text += &format!("Policy: erasure code {code}{}\n", after(code.after_s));
    }
    if let Some(policy) = attr.tier
        && let Some(name) = report.tier_name(policy.tier)
    {
        let local = if policy.keep_local { ", also kept locally" } else { "" };
        text += &format!("Policy: tier {name}{}{local}\n", after(policy.after_s));
    }
    if attr.kind() == Kind::File {
        text += &storage::forms_table(&report.forms, classes.class != 0, |bytes| bytes.to_string());
    }
    text
}

fn storage_json(attr: &Attr, report: &StorageReport) -> json::FileStorage {
    let tier_name = attr.tier.and_then(|policy| report.tier_name(policy.tier));
    let tier = attr.tier.filter(|_| tier_name.is_some());
    let is_file = attr.kind() == Kind::File;
    let hot = attr.classes.filter(|policy| policy.class != 0);
    let cold = attr.classes.filter(|policy| policy.cold_class != 0);

    json::FileStorage {
        class: hot.map(|policy| policy.hot().to_string()),
        strict: hot.map(|policy| policy.is_strict),
        cold_class: cold.map(|policy| policy.cold().to_string()),
        cold_after_s: cold.map(|policy| policy.cold_after_s),
        count_reads: attr.classes.map(|policy| policy.counts_reads),
        erasure: attr.erasure.map(|code| code.to_string()),
        erasure_after_s: attr.erasure.map(|code| code.after_s),
        tier: tier_name.map(str::to_owned),
        tier_after_s: tier.map(|policy| policy.after_s),
        keep_local: tier.map(|policy| policy.keep_local),
        forms: is_file.then(|| json::list(&report.forms)),
        pending_bytes: is_file.then_some(report.pending_bytes),
    }
}

/// Every slice of a file and the chunks they lie in.
async fn fetch_layout(
    remote: &Remote,
    attr: &Attr,
    shown: &str,
) -> Result<(Vec<Slice>, BTreeMap<u64, ChunkAccess>)> {
    let mut slices = Vec::new();
    let mut chunks = BTreeMap::new();
    let mut offset = 0;
    while offset < attr.size {
        let slices_query =
            GetSlices { ino: attr.ino, offset, length: attr.size - offset, max_slices: LAYOUT_SLICES_MAX };
        let answer = remote
            .client
            .master()
            .query(&remote.cred, query::Op::GetSlices(slices_query))
            .await
            .about(shown)?;

        let answer::Body::Layout(Layout { slices: found, chunks: access, complete_to, .. }) = answer else {
            return Err(CliError::failed(
                shown,
                "unexpected response from the master to a request for slices",
            ));
        };
        slices.extend(found.into_iter().map(|slice| slice_from(slice, offset)));
        chunks.extend(access.into_iter().map(|chunk| (chunk.chunk, chunk)));

        if complete_to <= offset {
            break;
        }
        offset = complete_to;
    }

    Ok((slices, chunks))
}

/// The part of a slice at or after `offset`. Slices may have been merged since the previous page was fetched.
fn slice_from(slice: Slice, offset: u64) -> Slice {
    let skip = offset.saturating_sub(slice.file_offset).min(slice.length);
    Slice {
        file_offset: slice.file_offset + skip,
        chunk: slice.chunk,
        chunk_offset: slice.chunk_offset + skip,
        length: slice.length - skip,
        envelope: slice.envelope,
    }
}

fn replica_addresses(chunk: Option<&ChunkAccess>) -> Vec<String> {
    chunk
        .filter(|chunk| !chunk.form.unwrap_or_default().tier_only)
        .map(|chunk| chunk.replicas.iter().map(|replica| replica.address.clone()).collect())
        .unwrap_or_default()
}

fn chunk_state(chunk: Option<&ChunkAccess>) -> &'static str {
    match chunk.filter(|chunk| chunk.sealed).map(|chunk| chunk.form.unwrap_or_default()) {
        None => "open",
        Some(form) if form.tier_only => "tiered",
        Some(form) if form.is_coded() => "coded",
        Some(_) => "sealed",
    }
}

fn layout_text(slices: &[Slice], chunks: &BTreeMap<u64, ChunkAccess>) -> String {
    let rows: Vec<Vec<String>> = slices
        .iter()
        .map(|slice| {
            let chunk = chunks.get(&slice.chunk);
            vec![
                slice.file_offset.to_string(),
                slice.length.to_string(),
                slice.chunk.to_string(),
                slice.chunk_offset.to_string(),
                chunk_state(chunk).to_owned(),
                chunk.map_or(0, |chunk| chunk.wanted_replicas).to_string(),
                replica_addresses(chunk).join(" "),
            ]
        })
        .collect();
    crate::output::table(&[">OFFSET", ">LENGTH", ">CHUNK", ">AT", "STATE", ">WANTED", "REPLICAS"], &rows)
}

fn layout_json(slices: &[Slice], chunks: &BTreeMap<u64, ChunkAccess>) -> Vec<json::Slice> {
    slices
        .iter()
        .map(|slice| {
            let chunk = chunks.get(&slice.chunk);
            json::Slice {
                offset: slice.file_offset,
                length: slice.length,
                chunk: slice.chunk,
                chunk_offset: slice.chunk_offset,
                sealed: chunk.is_some_and(|chunk| chunk.sealed),
                epoch: chunk.map(|chunk| chunk.epoch),
                replicas: replica_addresses(chunk),
                wanted_replicas: chunk.map(|chunk| chunk.wanted_replicas),
                state: chunk_state(chunk),
            }
        })
        .collect()
}
