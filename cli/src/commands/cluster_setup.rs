//! `dfs cluster init`, `token` and `join`: a secure cluster without hand-written settings.

use crate::context::Context;
use crate::error::{About, CliError};
use crate::machine_files::{self, MachineFiles, MasterSecrets, SETTINGS_DIR};
use crate::{Result, arguments, format, json};
use dfs_client::v1::{self, JoinRequest, Role};
use dfs_env::tls::Credential;
use dfs_env::tls::authority::Authorities;
use dfs_env::tls::credential::PrivateKey;
use dfs_proto::access::CERTIFICATE_LIFETIME_S;
use dfs_proto::access::join_token::JoinToken;
use dfs_proto::token::ClusterKey;
use dfs_proto::{address, limits};
use std::io::{self, Read};
use std::path::PathBuf;
use std::time::Duration;

/// How long a join looks for the leader, unless `--timeout` is given.
const JOIN_TIMEOUT_S: u64 = 20;
/// The most that is read of a token on standard input.
const INPUT_MAX: u64 = 8192;

#[derive(clap::Args, Debug)]
pub struct Init {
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
    /// What the machine becomes. A master receives all of the cluster's keys, and a client may act as any
    /// user
    #[arg(long, value_parser = ["master", "chunkd", "client"])]
    role: String,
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

pub fn init(context: &Context, args: &Init) -> Result {
    let mut files = MachineFiles::prepare(&args.machine, Role::Master)?;
    let key = ClusterKey::new(random_secret(context).as_bytes()).expect("64 digits");
    let wrapping_key = random_secret(context);
    let now_ms = context.env.clock.system_ms();
    let masters = vec![files.advertise.clone()];
    let admin = Authorities::new(&key, v1::Authorities::default())
        .and_then(|authorities| {
            authorities.issue_offline("admin", Role::Admin, now_ms, CERTIFICATE_LIFETIME_S * 1000, masters)
        })
        .about("issuing the admin credential")?;

    let secrets =
        MasterSecrets { cluster_key: key.expose(), wrapping_key: wrapping_key.as_bytes(), authorities: None };
    files.write_master(
        1,
        &secrets,
        &format!("bootstrap = false\nreplicas = {}\nencrypt = {}\n", args.replicas, args.encrypt),
    )?;
    files.write_founding_marker()?;
    files.write_credential(&admin)?;

    print_report(
        context,
        &files,
        &admin,
        "Then, for each further server or client: dfs cluster token --role master|chunkd|client\n",
    )
}

pub async fn token(context: &Context, args: Token) -> Result {
    let role = Role::named(&args.role).unwrap_or(Role::Machine);
    let request = v1::CreateJoinTokenRequest { role: role.into(), lifetime_ms: args.expires };
    let reply = context.admin()?.call(request).await?;
    let expires = format::utc_time_if_set(reply.expires_ms).unwrap_or_default();
    if !context.output.json {
        context.output.text(&format!("{}\n", reply.token))?;
    }
    let line = format!("Run `dfs cluster join TOKEN` on one machine, before {expires}.");
    let expires = json::Time::from_millis(reply.expires_ms / 1000 * 1000);
    context.output.summary(&json::JoinToken { token: reply.token, role: args.role, expires }, &line)
}

pub async fn join(context: &Context, args: Join) -> Result {
    let text = match args.token.as_str() {
        "-" => io::read_to_string(io::stdin().take(INPUT_MAX)).about("standard input")?,
        _ => args.token,
    };
    let token: JoinToken = text.parse().map_err(|cause: &str| CliError::Usage(cause.to_owned()))?;
    let mut files = MachineFiles::prepare(&args.machine, token.role)?;
    let key = PrivateKey::generate().about("generating a key")?;

    let request = JoinRequest {
        secret: token.secret.to_vec().into(),
        nonce: random_secret(context).into(),
        public_key: key.public().to_vec().into(),
        host: dfs_client::settings::host_name(),
        address: files.advertise.clone(),
        role: token.role.into(),
    };

    let limit = Duration::from_secs(context.timeout_s.unwrap_or(JOIN_TIMEOUT_S));
    let reply = dfs_admin::join(&context.env, &token, &request, limit).await?;

    let mut issued = reply.certificates.unwrap_or_default();
    let mut advice = String::new();
    if token.role == Role::Master {
        let secrets = MasterSecrets {
            cluster_key: &reply.cluster_key,
            wrapping_key: &reply.wrapping_key,
            authorities: reply.authorities.as_ref(),
        };
        files.write_master(reply.master, &secrets, "join = true\n")?;
        issued.masters.push(files.advertise.clone());

        if reply.wrapping_key.is_empty() {
            advice +=
                "If the other masters set wrapping_key_command, add it to master.toml before the start.\n";
        }
        advice +=
            "The leader adds this master when it starts, if that is within a day. Use 1, 3 or 5 masters.\n";
    }

    let credential = Credential::new(issued, key).about("the leader's response")?;
    files.write_credential(&credential)?;
    print_report(context, &files, &credential, &advice)
}

/// Prints what was written, and what the operator does next.
fn print_report(context: &Context, files: &MachineFiles, credential: &Credential, advice: &str) -> Result {
    let role = files.role.name();
    let is_server = files.role.is_node();
    let settings = format!("'{}'", files.settings().to_string_lossy().replace('\'', "'\\''"));
    let start = match (is_server, files.dir.as_os_str() == SETTINGS_DIR) {
        (true, true) => format!("systemctl enable --now dfs-{role}"),
        (true, false) => format!("dfs-{role} --config {settings}"),
        (false, true) => "systemctl enable --now dfs-mount@mnt-dfs".to_owned(),
        (false, false) => format!("dfs-mount -o config={settings} /mnt/dfs"),
    };

    let cluster = &credential.issued.cluster_id;
    let port = address::port(&files.advertise).filter(|_| is_server);
    if context.output.json {
        return context.output.value(&json::Setup {
            cluster_id: cluster.clone(),
            identity: credential.subject.name.clone(),
            credential: files.credential(),
            settings: files.settings(),
            files: files.written.clone(),
            keep_safe: files.keys.clone(),
            port,
            start,
        });
    }

    let lines = |paths: &[PathBuf]| {
        paths.iter().map(|path| format!("  {}\n", path.display())).collect::<Vec<_>>().concat()
    };
    let mut text = format!("Wrote, for cluster {cluster}:\n{}", lines(&files.written));
    if !files.keys.is_empty() {
        text += &format!(
            "Keep a copy of these keys in a safe place. Without them, \
             the data and its backups cannot be opened:\n{}",
            lines(&files.keys)
        );
    }

    if let Some(port) = port {
        text += &format!(
            "Open TCP port {port} to all servers and clients. They will connect to {}.\n",
            files.advertise
        );
    }
    context.output.text(&format!("{text}Start it: {start}\n{advice}"))
}
