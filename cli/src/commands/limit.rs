//! `dfs limit`: caps the bandwidth and the operations of an identity or a user.

use crate::admin::KeyFile;
use crate::context::Context;
use crate::error::CliError;
use crate::format::accounts::parse_uid;
use crate::output::table;
use crate::{Result, format, json};
use dfs_client::v1::{ChangeLimitRequest, ListLimitsRequest, RateLimit};
use dfs_proto::access::rates::BANDWIDTH_MIN;
use dfs_proto::units::{format_bytes, parse_bytes};

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Set the limits of an identity or a user, over all its clients; one that is not given stays as it is
    Set {
        #[command(flatten)]
        subject: Subject,
        #[command(flatten)]
        rates: Rates,
        #[command(flatten)]
        key: KeyFile,
    },
    /// List the limits
    Ls,
    /// Remove the limits of an identity or a user
    Rm {
        #[command(flatten)]
        subject: Subject,
        #[command(flatten)]
        key: KeyFile,
    },
}

#[derive(clap::Args, Debug)]
#[group(required = true, multiple = false)]
pub struct Subject {
    /// An identity of `dfs access ls`, together with its mount credentials
    #[arg(long, value_name = "NAME")]
    identity: Option<String>,
    /// A user on all machines: a name or a number
    #[arg(long, value_parser = parse_uid)]
    user: Option<u32>,
}

#[derive(clap::Args, Debug)]
#[group(required = true, multiple = true)]
pub struct Rates {
    /// The bytes that it may read in a second, such as 100MiB; `off`: any
    #[arg(long, value_name = "RATE", value_parser = parse_bandwidth)]
    read: Option<u64>,
    /// The bytes that it may write in a second; `off`: any
    #[arg(long, value_name = "RATE", value_parser = parse_bandwidth)]
    write: Option<u64>,
    /// Its changes of names and attributes in a second, and the lookups that no cache answers; `off`: any
    #[arg(long, value_name = "N", value_parser = parse_ops)]
    ops: Option<u64>,
}

/// None: it is off.
fn without_unit_of_time(text: &str) -> Option<&str> {
    let text = text.trim();
    (!matches!(text, "off" | "none")).then(|| text.strip_suffix("/s").unwrap_or(text))
}

fn parse_bandwidth(text: &str) -> Result<u64, String> {
    match without_unit_of_time(text).map(parse_bytes) {
        None => Ok(0),
        Some(Ok(rate)) if rate >= BANDWIDTH_MIN => Ok(rate),
        Some(_) => {
            Err(format!("expected at least {}, such as 100MiB, or 'off'", format_bytes(BANDWIDTH_MIN)))
        }
    }
}

fn parse_ops(text: &str) -> Result<u64, &'static str> {
    match without_unit_of_time(text).map(str::parse) {
        None => Ok(0),
        Some(Ok(rate @ 1..)) => Ok(rate),
        Some(_) => Err("expected a whole number of at least 1, or 'off'"),
    }
}

pub async fn run(context: &Context, command: Command) -> Result {
    let (subject, Rates { read, write, ops }, key) = match command {
        Command::Ls => return print(context, &list(context).await?),
        Command::Set { subject, rates, key } => (subject, rates, key),
        Command::Rm { subject, key } => {
            let is_its = |limit: &RateLimit| {
                limit.uid == subject.user && limit.identity == subject.identity.as_deref().unwrap_or_default()
            };
            if !list(context).await?.iter().any(is_its) {
                return Err(CliError::Failed("there is no such limit: see `dfs limit ls`".to_owned()));
            }
            (subject, Rates { read: Some(0), write: Some(0), ops: Some(0) }, key)
        }
    };

    let identity = subject.identity.unwrap_or_default();
    let request = ChangeLimitRequest { identity, uid: subject.user, read, write, ops, ..Default::default() };
    print(context, &context.signing_admin(&key)?.call(request).await?.limits)
}

async fn list(context: &Context) -> Result<Vec<RateLimit>> {
    Ok(context.admin()?.call(ListLimitsRequest {}).await?.limits)
}

fn print(context: &Context, limits: &[RateLimit]) -> Result {
    let limits: Vec<json::Limit> = json::list(limits);
    if context.output.json {
        return context.output.value(&limits);
    }
    if limits.is_empty() {
        return Ok(());
    }

    let row = |limit: &json::Limit| {
        let bandwidth = |rate: Option<u64>| rate.map(|rate| format!("{}/s", format::size(rate)));
        let cells = [
            limit.identity.clone(),
            limit.user.clone(),
            bandwidth(limit.read_bytes_per_s),
            bandwidth(limit.write_bytes_per_s),
            limit.ops_per_s.map(|rate| format!("{rate}/s")),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).to_vec()
    };
    let rows: Vec<_> = limits.iter().map(row).collect();
    context.output.text(&table(&["IDENTITY", "USER", ">READ", ">WRITE", ">OPS"], &rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_read_as_people_type_it() {
        assert_eq!(["1MiB", " 1 MiB/s", "off"].map(parse_bandwidth), [Ok(1 << 20), Ok(1 << 20), Ok(0)]);
        assert!(["100", "0", "fast"].iter().all(|text| parse_bandwidth(text).is_err()));
        assert_eq!(["50/s", "off"].map(parse_ops), [Ok(50), Ok(0)]);
        assert!(["0", "1.5", "-1"].iter().all(|text| parse_ops(text).is_err()));
    }
}
