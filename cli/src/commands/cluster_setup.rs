//! `dfs cluster init`, `token` and `join`: a secure cluster without hand-written settings.

use crate::context::Context;
use crate::error::{About, CliError};
use crate::machine_files::{self, Existing, MachineFiles, MasterSecrets, PendingJoin, units};
use crate::{Result, arguments, format, json};
use dfs_client::v1::{self, JoinRequest, Role};
use dfs_proto::access::join_token::JoinToken;
use dfs_proto::access::{CERTIFICATE_LIFETIME_S, is_name_character};
use dfs_proto::token::ClusterKey;
use dfs_proto::{address, limits};
use dfs_transport::tls::authority::Authorities;
use dfs_transport::tls::{Credential, MutualTls, renewal};
use std::io::{self, Read};
use std::path::PathBuf;
use std::time::Duration;

/// How long a join looks for the leader, unless `--timeout` is given.
const JOIN_TIMEOUT_S: u64 = 20;
/// The most that is read of a token on standard input.
const INPUT_MAX: u64 = 8192;
/// The most characters of the host name in an identity's name.
const HOST_MAX: usize = 40;
/// In the order in which they join and start. The leader can refuse only a master for its address, and it
/// does so before any use of the token is spent.
const ROLES: [&str; 3] = ["master", "chunkd", "client"];

#[derive(clap::Args, Debug)]
pub struct Init {
    /// What this machine becomes, separated by commas; master must be among them
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = ROLES, default_value = "master")]
    role: Vec<String>,
    #[command(flatten)]
    machine: machine_files::Options,
    /// The default replication factor
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::REPLICAS_MAX))
    )]
    replicas: u32,
    /// Encrypt file contents and backups at rest
    #[arg(long)]
    encrypt: bool,
}

#[derive(clap::Args, Debug)]
pub struct Token {
    /// What each machine becomes, separated by commas. A master receives all of the cluster's keys, and a
    /// client may act as any user
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = ROLES, required = true)]
    role: Vec<String>,
    /// How many machines may join with it
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
    /// How long the token is valid, at most 7d
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = arguments::lifetime_ms)]
    expires: u64,
}

#[derive(clap::Args, Debug)]
pub struct Join {
    /// The output of `dfs cluster token`; - reads it from standard input, which other users cannot see
    token: String,
    #[command(flatten)]
    machine: machine_files::Options,
}

/// 32 random bytes in hex.
fn random_secret(context: &Context) -> String {
    (0..4).map(|_| hex::encode(context.env.random().to_le_bytes())).collect()
}

/// Each named role once, in the order of [`ROLES`].
fn roles_named(names: &[String]) -> Vec<Role> {
    let named = ROLES.into_iter().filter(|role| names.iter().any(|name| name == role));
    named.map(|name| Role::named(name).unwrap_or(Role::Machine)).collect()
}

pub fn init(context: &Context, args: &Init) -> Result {
    let roles = roles_named(&args.role);
    if !roles.contains(&Role::Master) {
        return Err(CliError::Usage("--role: the first machine must be a master".to_owned()));
    }

    let mut all = machine_files::prepare(&args.machine, &roles, false)?;
    let master = &mut all[0];
    let key = ClusterKey::new(random_secret(context).as_bytes()).expect("64 digits");
    let credentials =
        issue_first_credentials(context, &key, &roles, &master.advertise).about("issuing the credentials")?;

    let wrapping_key = random_secret(context);
    let secrets =
        MasterSecrets { cluster_key: key.expose(), wrapping_key: wrapping_key.as_bytes(), authorities: None };
    master.write_master(
        1,
        &secrets,
        &format!("bootstrap = false\nreplicas = {}\nencrypt = {}\n", args.replicas, args.encrypt),
    )?;
    master.write_founding_marker()?;

    let advice = "Then, for further machines: dfs cluster token --role master,chunkd,client --uses N\n";
    finish(context, &mut all, &credentials, args.machine.start, advice)
}

fn issue_first_credentials(
    context: &Context,
    key: &ClusterKey,
    roles: &[Role],
    master: &str,
) -> io::Result<Vec<Credential>> {
    let authorities = Authorities::new(key, v1::Authorities::default())?;
    let now_ms = context.env.clock.system_ms();
    let mut host = dfs_client::settings::host_name();
    host.retain(is_name_character);
    host.truncate(HOST_MAX);

    let issue = |role: &Role| {
        let (name, role) = match *role {
            Role::Master => ("admin".to_owned(), Role::Admin),
            role => (format!("{}@{host}", role.name()), role),
        };
        authorities.issue_offline(&name, role, now_ms, CERTIFICATE_LIFETIME_S * 1000, vec![master.to_owned()])
    };
    roles.iter().map(issue).collect()
}

pub async fn token(context: &Context, args: Token) -> Result {
    let roles: Vec<i32> = roles_named(&args.role).into_iter().map(i32::from).collect();
    let uses = args.uses;
    let request = v1::CreateJoinTokenRequest {
        role: roles[0],
        further_roles: roles[1..].to_vec(),
        uses,
        lifetime_ms: args.expires,
    };

    let reply = context.admin()?.call(request).await?;
    let needs_new_leader = roles.len() > 1 || uses > 1;
    if needs_new_leader && reply.uses == 0 {
        return Err(CliError::Failed(
            "the leader is too old for a token with several roles or uses: upgrade dfs-master".to_owned(),
        ));
    }

    if !context.output.json {
        context.output.text(&format!("{}\n", reply.token))?;
    }

    let machines = if uses == 1 { "one machine".to_owned() } else { format!("up to {uses} machines") };
    let expires = format::utc_time_if_set(reply.expires_ms).unwrap_or_default();
    let line = format!("Run `dfs cluster join TOKEN` on {machines}, before {expires}.");
    let expires = json::Time::from_millis(reply.expires_ms / 1000 * 1000);
    context
        .output
        .summary(&json::JoinToken { token: reply.token, role: args.role.join(","), uses, expires }, &line)
}

pub async fn join(context: &Context, args: Join) -> Result {
    let text = match args.token.as_str() {
        "-" => io::read_to_string(io::stdin().take(INPUT_MAX)).about("standard input")?,
        _ => args.token,
    };
    let tokens = JoinToken::parse_all(&text).map_err(|cause| CliError::Usage(cause.to_owned()))?;
    let roles: Vec<_> = tokens.iter().map(|token| token.role).collect();
    let mut all = machine_files::prepare(&args.machine, &roles, true)?;
    for files in &all {
        refuse_working_credential(context, files, &tokens[0].masters).await?;
    }

    // No settings are written until every role is admitted, so that a failed join does not block the next.
    let mut replies = Vec::new();
    let mut credentials = Vec::new();
    for (token, files) in tokens.iter().zip(&all) {
        let redeemed = redeem(context, token, files).await;
        let (reply, credential) = redeemed.map_err(|error| with_spent(error, &credentials))?;
        let checked = all.iter().try_for_each(|files| files.check_cluster(&credential.issued.cluster_id));
        replies.push(reply);
        credentials.push(credential);
        checked.map_err(|error| with_spent(error, &credentials))?;
    }

    let mut advice = String::new();
    if let Some((files, reply)) = all.iter_mut().zip(&replies).find(|(files, _)| files.role == Role::Master) {
        let secrets = MasterSecrets {
            cluster_key: &reply.cluster_key,
            wrapping_key: &reply.wrapping_key,
            authorities: reply.authorities.as_ref(),
        };
        files.write_master(reply.master, &secrets, "join = true\n")?;
        for credential in &mut credentials {
            credential.issued.masters.push(files.advertise.clone());
        }

        if reply.wrapping_key.is_empty() && args.machine.wrapping_key_command.is_none() {
            advice +=
                "If the other masters set wrapping_key_command, this one needs it in master.toml too.\n";
        }
        advice +=
            "The leader adds this master when it starts, if that is within a day. Use 1, 3 or 5 masters.\n";
    }

    finish(context, &mut all, &credentials, args.machine.start, &advice)
}

/// A machine may join again only if the cluster no longer accepts its credential.
async fn refuse_working_credential(context: &Context, files: &MachineFiles, masters: &[String]) -> Result {
    let Some(credential) = files.existing_credential().filter(|_| files.existing == Existing::Settings)
    else {
        return Ok(());
    };

    let tls = MutualTls::new(&context.env, credential, None).about(files.credential().display())?;
    let network = tls.into_env(context.env.clone());
    let mut cause = String::new();
    for master in masters {
        match renewal::ask(&network, master, false).await {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(()),
            Err(error) => cause = format!("its credential cannot be checked: {error}"),
            Ok(_) => {
                cause = "its credential is still valid".to_owned();
                break;
            }
        }
    }
    Err(CliError::failed(
        files.settings().display(),
        format!("the file exists, and is not overwritten: {cause}"),
    ))
}

/// Adds to the error of a join what it has spent already.
fn with_spent(error: CliError, spent: &[Credential]) -> CliError {
    let names: Vec<_> = spent.iter().map(|credential| credential.subject.name.as_str()).collect();
    match error {
        CliError::Failed(line) if !names.is_empty() => CliError::Failed(format!(
            "{line}; this took one use of the token: unless a repeat here with the same token and \
             --advertise succeeds, run `dfs access revoke` for {}",
            names.join(", ")
        )),
        error => error,
    }
}

async fn redeem(
    context: &Context,
    token: &JoinToken,
    files: &MachineFiles,
) -> Result<(v1::JoinReply, Credential)> {
    let host = dfs_client::settings::host_name();
    let PendingJoin { nonce, key } = PendingJoin::open(files, &token.secret, &host, random_secret(context))?;
    let request = JoinRequest {
        secret: token.secret.to_vec().into(),
        nonce: nonce.into(),
        public_key: key.public().to_vec().into(),
        host,
        address: files.advertise.clone(),
        role: token.role.into(),
    };

    let limit = Duration::from_secs(context.choices.timeout_s.unwrap_or(JOIN_TIMEOUT_S));
    let result = dfs_admin::join(&context.env, token, &request, limit).await;
    if let Err(dfs_admin::JoinError::Rpc { source, .. }) = &result
        && source.code() == tonic::Code::PermissionDenied
        && source.message().ends_with("was revoked")
    {
        // The next attempt needs a new identity.
        PendingJoin::remove(files)?;
    }

    let mut reply = result?;
    let issued = reply.certificates.take().unwrap_or_default();
    Ok((reply, Credential::new(issued, key).about("the leader's response")?))
}

/// Writes the credentials and the remaining settings, starts the units if asked to, and prints the report.
fn finish(
    context: &Context,
    all: &mut [MachineFiles],
    credentials: &[Credential],
    starts: bool,
    advice: &str,
) -> Result {
    // The client goes first, so that client.toml names its credential and not the admin's.
    for (files, credential) in all.iter_mut().zip(credentials).rev() {
        files.write_credential(credential)?;
    }
    all.iter().try_for_each(PendingJoin::remove)?;
    all.iter_mut().try_for_each(|files| files.write_drop_in(starts))?;

    let report = report(all, &credentials[0], starts);
    // The operator must learn of the keys even if the start fails.
    if !context.output.json {
        context.output.text(&describe(all, &report))?;
    }
    if starts {
        units::start(all)?;
    }

    if context.output.json {
        return context.output.value(&report);
    }
    let label = if starts { "Started with" } else { "Start it" };
    context.output.text(&format!("{label}: {}\n{advice}", report.start))
}

/// The port of a server whose settings are new.
fn port_to_open(files: &MachineFiles) -> Option<u16> {
    address::port(&files.advertise).filter(|_| files.role.is_node() && files.existing == Existing::Nothing)
}

fn report(all: &[MachineFiles], credential: &Credential, starts: bool) -> json::Setup {
    let first = &all[0];
    json::Setup {
        cluster_id: credential.issued.cluster_id.clone(),
        identity: credential.subject.name.clone(),
        credential: first.credential(),
        settings: first.settings(),
        files: all.iter().flat_map(|files| files.written.clone()).collect(),
        keep_safe: all.iter().flat_map(|files| files.keys.clone()).collect(),
        port: port_to_open(first),
        ports: all.iter().filter_map(port_to_open).collect(),
        start: units::start_command(all, starts),
    }
}

/// What was written, and what is left to the operator.
fn describe(all: &[MachineFiles], report: &json::Setup) -> String {
    let lines = |paths: &[PathBuf]| {
        paths.iter().map(|path| format!("  {}\n", path.display())).collect::<Vec<_>>().concat()
    };
    let mut text = format!("Wrote, for cluster {}:\n{}", report.cluster_id, lines(&report.files));
    if !report.keep_safe.is_empty() {
        text += &format!(
            "Keep a copy of these keys in a safe place. Without them, \
             the data and its backups cannot be opened:\n{}",
            lines(&report.keep_safe)
        );
    }

    for files in all {
        if let Some(port) = port_to_open(files) {
            text += &format!(
                "Open TCP port {port} to all servers and clients. They will connect to {}.\n",
                files.advertise
            );
        }
        if files.existing == Existing::Settings {
            text += "Revoke this machine's earlier identity, if `dfs access ls` shows it as active.\n";
        }
        if files.existing != Existing::Nothing {
            text += &format!("A running program uses {} after its restart.\n", files.credential().display());
        }
    }
    text
}
