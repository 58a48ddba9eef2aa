//! `dfs access`: identities, their credentials, and the certificate authority.

mod export;
mod import;
mod import_plan;
mod root;
mod set;

use super::admin_session::NO_CREDENTIAL;
use crate::context::Context;
use crate::error::{About, CliError, print_error};
use crate::format::accounts::describe_user;
use crate::output::table;
use crate::{Result, arguments, format, json};
use dfs_admin::{Client, Policy};
use dfs_client::users::accounts;
use dfs_client::v1::change_authority_request::Change;
use dfs_client::v1::{self, Cred, IdentityRow, Role};
use dfs_proto::access::check_name;
use dfs_proto::units::parse_bytes;
use dfs_transport::tls::Credential;
use dfs_transport::tls::MutualTls;
use dfs_transport::tls::credential::PrivateKey;
use dfs_transport::tls::private_file::PrivateFile;
use dfs_transport::tls::renewal::Renewer;
use root::find_root;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

/// How long another command waits for the renewal of its credential.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);
const RETENTION_MAX_S: u64 = 200 * 366 * 86_400;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Create an identity and write its credential. By default it is a machine, which is trusted to name its
    /// users
    Create(Create),
    /// Change the directory or the groups of an identity. Its credentials stay valid, and running clients
    /// follow
    Set(set::Args),
    /// List the identities
    Ls,
    /// Print the users' and machines' identities as JSON, without secrets
    Export {
        /// Only these
        #[arg(value_name = "NAME", value_parser = check_name)]
        names: Vec<String>,
    },
    /// Create the identities of another cluster's export, each with a new credential
    Import(import::Args),
    /// Print an identity's access key and secret key, for S3, WebDAV and the console
    Key {
        /// The identity's name (default: that of the credential). Another identity's keys need the admin role
        #[arg(value_parser = check_name)]
        name: Option<String>,
        /// Replace the secret key first. This ends the identity's console sessions, share links and mount
        /// credentials
        #[arg(long)]
        replace: bool,
    },
    /// Show or set what an identity may protect with S3 Object Lock
    Lock(Lock),
    /// End an identity's sessions, and refuse its credential from now on
    Revoke {
        /// The identity's name
        #[arg(value_parser = check_name)]
        name: String,
    },
    /// Renew this credential now if it is due, or if the certificate authority has changed
    Renew,
    /// Add a new certificate authority, and list the identities that have not renewed their credentials since
    RotateCa,
    /// Stop trusting the old certificate authority
    RetireCa {
        /// Also if identities have not renewed; their credentials stop working
        #[arg(long)]
        force: bool,
    },
}

#[derive(clap::Args, Debug)]
pub struct Create {
    /// The identity's name
    #[arg(value_parser = check_name)]
    name: String,
    /// Confine it to this directory, which it sees as /
    #[arg(long, value_name = "DIR")]
    path: Option<OsString>,
    /// Refuse all changes, except the snapshots of a mirror
    #[arg(long)]
    read_only: bool,
    /// Run all its requests as this user: a name of this machine with its groups, or as in ann:staff,27
    #[arg(long, value_name = "USER[:GROUP,…]", value_parser = accounts::cred)]
    user: Option<Cred>,
    /// Map user and group 0 to nobody
    #[arg(long)]
    root_squash: bool,
    /// Allow administration, and access to all files
    #[arg(long, conflicts_with_all = ["path", "read_only", "user", "root_squash"])]
    admin: bool,
    /// End the identity after this time, as in 30d (default: never)
    #[arg(long, value_name = "DURATION", value_parser = arguments::lifetime_ms)]
    expires: Option<u64>,
    /// The credential file to create
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

#[derive(clap::Args, Debug)]
pub struct Lock {
    /// The identity's name
    #[arg(value_parser = check_name)]
    name: String,
    /// The longest retention, as in 90d. Nobody can remove a file before its retention in compliance mode ends
    #[arg(long, value_name = "DURATION", requires = "max_bytes")]
    #[arg(value_parser = arguments::seconds::<1, RETENTION_MAX_S>)]
    max_retention: Option<u64>,
    /// The most data that it may have locked at a time, as in 2TiB
    #[arg(long, value_name = "SIZE", requires = "max_retention", value_parser = parse_bytes)]
    max_bytes: Option<u64>,
    /// Refuse its requests that bypass a retention in governance mode
    #[arg(long, requires = "max_retention")]
    no_bypass: bool,
    /// Refuse all its changes of locks. Existing locks stay
    #[arg(long, conflicts_with = "max_retention")]
    off: bool,
}

pub async fn run(context: &Context, command: Command) -> Result {
    match command {
        Command::Create(args) => create(context, args).await,
        Command::Set(args) => set::run(context, args).await,
        Command::Ls => list(context).await,
        Command::Export { names } => export::run(context, &names).await,
        Command::Import(args) => import::run(context, args).await,
        Command::Key { name, replace } => {
            let v1::AccessKey { access_key, secret_key } = fetch_key(context, name, replace).await?;
            if context.output.json {
                return context.output.value(&json::AccessKey { access_key, secret_key });
            }
            context.output.text(&format!("access_key = {access_key}\nsecret_key = {secret_key}\n"))
        }
        Command::Lock(args) => lock(context, args).await,
        Command::Revoke { name } => {
            let request = v1::RevokeIdentityRequest { name: name.clone() };
            let revoked = context.admin()?.call(request).await?.revoked > 0;
            let line = format!("{name} was revoked{}", if revoked { "" } else { " before" });
            context.output.summary(&json::Revoked { name, revoked }, &line)
        }
        Command::Renew => {
            let renewed = renew(context).await?;
            let line = if renewed { "the credential was renewed" } else { "the credential is up to date" };
            context.output.summary(&json::Renewed { renewed }, line)
        }
        Command::RotateCa => change_authority(context, Change::Rotate, false).await,
        Command::RetireCa { force } => change_authority(context, Change::Retire, force).await,
    }
}

async fn fetch_key(context: &Context, name: Option<String>, replace: bool) -> Result<v1::AccessKey> {
    let network = context.network()?;
    let own = MutualTls::of(&network).map(|tls| tls.credential().subject);
    let is_own = |name: &String| own.as_ref().is_some_and(|own| own.name == *name && own.role != Role::Admin);
    let name = name.filter(|name| !is_own(name));

    let client = match (&name, &own) {
        (Some(_), _) => context.admin()?,
        // The usual search for the leader needs the admin role.
        (None, Some(_)) => {
            let config = context.config()?;
            Client::new(network, config.masters, Policy::Service { leader_timeout: config.connect_timeout })
        }
        (None, None) => return Err(CliError::Usage(NO_CREDENTIAL.to_owned())),
    };

    if replace {
        let name = name.unwrap_or_default();
        let salt = rand::random::<u64>().max(1);
        return Ok(client.call(v1::ReplaceSecretRequest { name, salt, ..Default::default() }).await?);
    }
    match name {
        Some(name) => Ok(client.call(v1::AccessKeyRequest { name }).await?),
        None => {
            let keys = client.call(v1::OwnKeysRequest {}).await?;
            keys.key.ok_or_else(|| CliError::failed("the leader's answer", "it has no key"))
        }
    }
}

async fn create(context: &Context, args: Create) -> Result {
    let Create { name, path, read_only, user, root_squash, admin, expires, out } = args;
    let file = PrivateFile::create(&out).about(out.display())?;
    let role = match &user {
        Some(_) => Role::User,
        None if admin => Role::Admin,
        None => Role::Machine,
    };

    let mut identity = IdentityRow {
        name: name.clone(),
        role: role.into(),
        read_only,
        root_squash,
        user,
        ..IdentityRow::default()
    };

    if let Some(path) = path {
        let (root, path) = find_root(context, path).await?;
        identity.root = root;
        identity.path = path.into();
    }

    let key = PrivateKey::generate().about("generating a key")?;
    let request = v1::CreateIdentityRequest {
        identity: Some(identity),
        public_key: key.public().to_vec().into(),
        lifetime_ms: expires.unwrap_or(0),
    };

    let issued = context.admin()?.call(request).await?;
    Credential::new(issued, key)
        .and_then(|credential| file.commit(credential.to_text().as_bytes()))
        .about(out.display())?;

    let line = format!("{} is the credential of {name}; keep it private", out.display());
    context
        .output
        .summary(&json::NewIdentity { name, role: role.name(), credential: out.display().to_string() }, &line)
}

async fn lock(context: &Context, args: Lock) -> Result {
    let Lock { name, max_retention, max_bytes, no_bypass, off } = args;
    let wanted = (off || max_retention.is_some()).then(|| v1::LockGrant {
        identity: 0,
        retention_max_s: max_retention.unwrap_or(0),
        bytes_max: max_bytes.unwrap_or(0),
        may_bypass_governance: !no_bypass,
    });

    let request = v1::LockGrantRequest { name: name.clone(), grant: wanted };
    let v1::LockGrantReply { grant, locked_bytes } = context.admin()?.call(request).await?;

    let allowed = grant.map_or_else(
        || "may lock nothing".to_owned(),
        |grant| {
            let size = format::size(grant.bytes_max);
            let time = format::duration(grant.retention_max_s);
            let bypass = if grant.may_bypass_governance { "may" } else { "may not" };
            format!("may lock {size} for up to {time}, and {bypass} bypass governance")
        },
    );
    let line = format!("{name} {allowed}; it has locked {}\n", format::size(locked_bytes));
    if !context.output.json {
        return context.output.text(&line);
    }

    context.output.value(&json::LockGrant {
        name,
        max_retention_s: grant.map(|grant| grant.retention_max_s),
        max_bytes: grant.map(|grant| grant.bytes_max),
        may_bypass_governance: grant.is_some_and(|grant| grant.may_bypass_governance),
        locked_bytes,
    })
}

async fn list(context: &Context) -> Result {
    let v1::ListIdentitiesReply { mut identities, now_ms } =
        context.admin()?.call(v1::ListIdentitiesRequest {}).await?;
    identities.sort_by_key(|row| (row.name.clone(), row.created_ms));

    let identities: Vec<_> = identities.iter().map(|row| (row, json::Identity::new(row, now_ms))).collect();
    if context.output.json {
        return context.output.value(&identities.iter().map(|(_, identity)| identity).collect::<Vec<_>>());
    }

    let cells = |(row, identity): &(&IdentityRow, json::Identity)| {
        let user = row.user.as_ref().map(|user| format!("user={}", describe_user(user)));
        let limits =
            [row.read_only.then_some("read-only"), row.root_squash.then_some("root-squash"), user.as_deref()];
        let limits: Vec<_> = limits.into_iter().flatten().collect();
        let expires = format::utc_time_if_set(row.expires_ms).unwrap_or_else(|| "never".to_owned());

        vec![
            row.name.clone(),
            identity.role.to_owned(),
            identity.state.to_owned(),
            expires,
            format::name(identity.path.as_bytes()),
            limits.join(","),
        ]
    };

    let rows: Vec<_> = identities.iter().map(cells).collect();
    context.output.text(&table(&["NAME", "ROLE", "STATE", "EXPIRES", "PATH", "LIMITS"], &rows))
}

/// One for each credential that commands use here, beginning with that for administration.
fn renewers(context: &Context) -> Result<Vec<Renewer>> {
    let masters = context.config()?.masters;
    let renewers: Option<_> = context.networks()?.iter().map(|env| Renewer::new(env, &masters)).collect();
    renewers.ok_or_else(|| CliError::Usage(NO_CREDENTIAL.to_owned()))
}

/// Returns whether any credential was renewed. A revoked client credential must not stop the admin, so only
/// the first one's failure is an error.
async fn renew(context: &Context) -> Result<bool> {
    let mut renewers = renewers(context)?;
    let mut renewed = renewers.remove(0).renew().await.about("cannot renew the credential")?;
    for mut renewer in renewers {
        match renewer.renew().await {
            Ok(done) => renewed |= done,
            Err(error) => print_error(&format!("warning: cannot renew the client credential: {error}")),
        }
    }
    Ok(renewed)
}

/// Most commands end before the client's own renewal begins.
pub async fn renew_if_due(context: &Context) {
    for mut renewer in renewers(context).unwrap_or_default().into_iter().filter(Renewer::is_due) {
        if let Ok(Err(error)) = tokio::time::timeout(RENEWAL_TIMEOUT, renewer.renew()).await {
            print_error(&format!("warning: cannot renew the credential: {error}"));
        }
    }
}

async fn change_authority(context: &Context, change: Change, force: bool) -> Result {
    let send = async |change: Change| {
        let request = v1::ChangeAuthorityRequest { change: change.into(), force };
        // The caller must not lock itself out.
        renew(context).await?;
        context.admin()?.call(request).await.map_err(CliError::from)
    };
    send(change).await?;

    let v1::ChangeAuthorityReply { authorities, waiting } = send(Change::None).await?;
    if context.output.json {
        return context.output.value(&json::Authorities { authorities, waiting });
    }

    let text = if authorities == 1 {
        "the cluster has one certificate authority; \
         keep a copy of a master's file AUTHORITIES with the cluster key\n"
    } else if waiting.is_empty() {
        "all identities have renewed: run `dfs access retire-ca`\n"
    } else {
        &format!(
            "not renewed yet: {}\n\
             Running mounts and daemons renew within a minute; \
             for other credentials run `dfs access renew`.\n",
            waiting.join(", ")
        )
    };
    context.output.text(text)
}
