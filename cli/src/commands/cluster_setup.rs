//! `dfs cluster init`, `token` and `join`: a secure cluster without hand-written settings.

use super::{Context, access};
use crate::Result;
use crate::error::{About, CliError};
use crate::machine_files::{self, MachineFiles, MasterSecrets, SETTINGS_DIR};
use dfs_client::v1::identities_client::IdentitiesClient;
use dfs_client::v1::{self, JoinReply, JoinRequest, Role};
use dfs_env::rpc::{Tuning, connect_master, root_cause, without_address};
use dfs_env::tls::Credential;
use dfs_env::tls::authority::Authorities;
use dfs_env::tls::credential::PrivateKey;
use dfs_proto::access::CERTIFICATE_LIFETIME_S;
use dfs_proto::access::join_token::JoinToken;
use dfs_proto::token::ClusterKey;
use dfs_proto::{address, limits};
use serde_json::json;
use std::io::{self, Read};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

/// How long a join looks for the leader unless `--timeout` says otherwise, and how long one master may take.
const JOIN_TIMEOUT_S: u64 = 20;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The most that is read of a token on standard input.
const INPUT_MAX: u64 = 8192;

#[derive(clap::Args, Debug)]
pub struct Init {
    #[command(flatten)]
    machine: machine_files::Options,
    /// The default replication factor
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::REPLICAS_MAX)))]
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
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = access::lifetime_ms)]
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
fn secret(context: &Context) -> String {
    (0..4).map(|_| hex::encode(context.env.random().to_le_bytes())).collect()
}

pub fn init(context: &Context, args: &Init) -> Result {
    let mut files = MachineFiles::prepare(&args.machine, Role::Master)?;
    let key = ClusterKey::new(secret(context).as_bytes()).expect("64 digits");
    let wrapping_key = secret(context);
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
        &format!("replicas = {}\nencrypt = {}\n", args.replicas, args.encrypt),
    )?;
    files.write_credential(&admin)?;

    report(
        context,
        &files,
        &admin,
        "Then, for each further server or client: dfs cluster token --role master|chunkd|client\n",
    )
}

pub async fn token(context: &Context, args: Token) -> Result {
    let role = Role::named(&args.role).unwrap_or(Role::Machine);
    let request = v1::CreateJoinTokenRequest { role: role.into(), lifetime_ms: args.expires };
    let reply = access::call(context, async |mut leader| leader.create_join_token(request).await).await?;
    let expires = access::time(reply.expires_ms).unwrap_or_default();
    if !context.output.json {
        context.output.text(&format!("{}\n", reply.token))?;
    }
    let line = format!("Run `dfs cluster join TOKEN` on one machine, before {expires}.");
    context.output.summary(&json!({"token": reply.token, "role": args.role, "expires": expires}), &line)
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
        nonce: secret(context).into(),
        public_key: key.public().to_vec().into(),
        host: dfs_client::settings::host_name(),
        address: files.advertise.clone(),
        role: token.role.into(),
    };

    let reply = send_join(context, &token, &request).await?;
    let mut issued = reply.certificates.unwrap_or_default();
    let mut more = String::new();
    if token.role == Role::Master {
        let secrets = MasterSecrets {
            cluster_key: &reply.cluster_key,
            wrapping_key: &reply.wrapping_key,
            authorities: reply.authorities.as_ref(),
        };
        files.write_master(reply.master, &secrets, "join = true\n")?;
        issued.masters.push(files.advertise.clone());

        if reply.wrapping_key.is_empty() {
            more +=
                "If the other masters set wrapping_key_command, add it to master.toml before the start.\n";
        }
        more +=
            "The leader adds this master when it starts, if that is within a day. Use 1, 3 or 5 masters.\n";
    }

    let credential = Credential::new(issued, key).about("the leader's response")?;
    files.write_credential(&credential)?;
    report(context, &files, &credential, &more)
}

/// Tries the token's masters in turn, and follows their redirects.
async fn send_join(context: &Context, token: &JoinToken, request: &JoinRequest) -> Result<JoinReply> {
    let network = context.env.clone().with_pinned_authority(token.authority);
    let end = Instant::now() + Duration::from_secs(context.timeout_s.unwrap_or(JOIN_TIMEOUT_S));
    let mut masters = token.masters.iter().cloned().cycle();
    let mut leader = None;
    loop {
        let address: String = leader.take().or_else(|| masters.next()).unwrap_or_default();
        let attempt = async {
            let channel = connect_master(&network, &address, Tuning::default()).await.map_err(|error| {
                let code = if error.kind() == io::ErrorKind::PermissionDenied {
                    Code::PermissionDenied
                } else {
                    Code::Unavailable
                };
                Status::new(code, without_address(&error, &address))
            })?;
            IdentitiesClient::new(channel).join(request.clone()).await.map(tonic::Response::into_inner)
        };

        let status = match timeout(RESPONSE_TIMEOUT, attempt).await {
            Ok(Ok(reply)) if reply.leader.is_empty() => return Ok(reply),
            Ok(Ok(reply)) => {
                Status::unavailable(format!("it does not lead, and names {}", leader.insert(reply.leader)))
            }
            Ok(Err(status)) => status,
            Err(_) => Status::unavailable("no answer"),
        };
        if !matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled)
            || Instant::now() >= end
        {
            return Err(CliError::failed(address, root_cause(&status)));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Prints what was written, and what the operator does next.
fn report(context: &Context, files: &MachineFiles, credential: &Credential, more: &str) -> Result {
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
        return context.output.value(&json!({"cluster_id": cluster, "identity": credential.subject.name, "credential": files.credential(),
            "settings": files.settings(), "files": files.written, "keep_safe": files.keys, "port": port, "start": start}));
    }

    let lines = |paths: &[PathBuf]| {
        paths.iter().map(|path| format!("  {}\n", path.display())).collect::<Vec<_>>().concat()
    };
    let mut text = format!("Wrote, for cluster {cluster}:\n{}", lines(&files.written));
    if !files.keys.is_empty() {
        text += &format!(
            "Keep a copy of these keys in a safe place. Without them, the data and its backups cannot be opened:\n{}",
            lines(&files.keys)
        );
    }

    if let Some(port) = port {
        text += &format!(
            "Open TCP port {port} to all servers and clients. They will connect to {}.\n",
            files.advertise
        );
    }
    context.output.text(&format!("{text}Start it: {start}\n{more}"))
}
