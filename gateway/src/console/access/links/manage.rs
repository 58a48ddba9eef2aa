//! Creates, lists and withdraws links.

use super::address::Address;
use super::target::{self, LinkProblem, Target};
use crate::console::messages::{Form, Json, Reply, text};
use crate::console::outer_snapshots;
use crate::console::request::{Seconds, Value, request};
use crate::console::user::User;
use crate::http::{self, Failure, Field};
use crate::tenants::Caller;
use crate::{files, now_ms};
use axum::Extension;
use dfs_client::FsResult;
use dfs_client::v1::{AccessKey, CreateLinkRequest, IdentityRow, LinkId, ShareLinkRow};
use dfs_proto::access::access_key::LINK_LIFETIME_MS_MAX;
use futures::future::try_join_all;
use s3s::StdError;
use schemars::JsonSchema;
use serde::Serialize;
use std::sync::Arc;

/// A link's number is the time in milliseconds, and then this many random bits.
const RANDOM_BITS: u32 = 20;

fn format_id(id: LinkId) -> String {
    format!("{:016x}-{:016x}", id.identity, id.number)
}

impl Value for LinkId {
    fn parse(text: &str) -> Result<Self, StdError> {
        // A shortened id must not pass for that of a link which has ended.
        let read = |part: &str| {
            u64::from_str_radix(part, 16).ok().filter(|_| part.len() == 16).ok_or("expected the id of a link")
        };
        let (identity, number) = text.split_once('-').unwrap_or_default();
        Ok(Self { identity: read(identity)?, number: read(number)? })
    }
}

request! {
    pub struct ShareRequest {
        /// The file.
        path: Vec<u8>,
        /// How long the link lasts, from `1s` to `30d`.
        expires: Field<Seconds>,
        /// What the recipient must enter, up to 1,024 bytes.
        password: Vec<u8>,
    }
}

/// A new link.
#[derive(Serialize, JsonSchema)]
pub struct ShareLink {
    /// Its address on any gateway's console.
    url: String,
    /// When it ends, in milliseconds since 1970. That is no later than the identity does.
    expires: u64,
    /// It ends earlier than was asked for, because the identity does.
    shortened: bool,
    /// By this it is listed and withdrawn.
    id: Option<String>,
}

fn lifetime_ms(lifetime: Option<Seconds>) -> Result<u64, Failure> {
    match lifetime.map(|Seconds(seconds)| seconds.saturating_mul(1000)) {
        Some(lifetime_ms @ 1..=LINK_LIFETIME_MS_MAX) => Ok(lifetime_ms),
        _ => Err(Failure::bad_request("A link lasts from a second to 30 days.")),
    }
}

/// A link works only as long as its identity does.
fn end_of(link: &ShareLinkRow, owner: &IdentityRow) -> u64 {
    if owner.expires_ms == 0 { link.expires_ms } else { link.expires_ms.min(owner.expires_ms) }
}

pub async fn create(
    user: User,
    Extension(caller): Extension<Arc<Caller>>,
    Form(request): Form<ShareRequest>,
) -> Reply<ShareLink> {
    let ShareRequest { path, expires, password } = request;
    let key = caller.proved_key()?;

    // A link to what the user cannot read would not work.
    let inode = outer_snapshots::resolve(&user.fs, &path).await?;
    inode.read().await?;
    let ino = inode.attr().ino;
    let lifetime_ms = lifetime_ms(expires?)?;

    let has_password = !password.is_empty();
    let hash = if has_password { caller.gateway.link_passwords.hash(password).await? } else { Vec::new() };
    let request = CreateLinkRequest {
        number: (now_ms() << RANDOM_BITS) | (rand::random::<u64>() >> (u64::BITS - RANDOM_BITS)),
        path: path.clone().into(),
        ino,
        lifetime_ms,
        password_hash: hash.into(),
        proved_secret: key.secret_key.clone(),
    };

    let row = user.tenant.delegation.admin.create_link(request).await?;
    let url = Address::of_row(&row).url(key, row.expires_ms);
    let expires = end_of(&row, &user.tenant.delegation.identity);
    Ok(Json(ShareLink { url, expires, shortened: expires < row.expires_ms, id: row.id.map(format_id) }))
}

request! {
    pub struct ListRequest {
        /// For admins: the links of all identities.
        all: bool,
        /// The `next` of the page before.
        after: Field<LinkId>,
    }
}

/// A link that has not ended.
#[derive(Serialize, JsonSchema)]
pub struct ListedLink {
    /// For withdrawing it.
    id: String,
    /// The identity that created it.
    owner: String,
    /// The file's path, for display. That of another identity begins with the folder it was confined to.
    name: String,
    /// The same path, percent-encoded.
    path: String,
    /// In milliseconds since 1970.
    created: u64,
    /// In milliseconds since 1970.
    expires: u64,
    /// Whether the recipient needs a password.
    has_password: bool,
    /// Only of the caller's own links: the address.
    url: Option<String>,
    /// Only of the caller's own links: why it serves nothing.
    problem: Option<LinkProblem>,
}

/// Up to 100 links, by identity and then newest first.
#[derive(Serialize, JsonSchema)]
pub struct LinkListing {
    /// The links.
    links: Vec<ListedLink>,
    /// Null on the last page.
    next: Option<String>,
}

impl ListedLink {
    fn new(row: &ShareLinkRow, owner: &IdentityRow, path: &[u8]) -> Self {
        Self {
            id: format_id(row.id.unwrap_or_default()),
            owner: owner.name.clone(),
            name: text(path),
            path: http::encode(path),
            created: row.created_ms,
            expires: end_of(row, owner),
            has_password: !row.password_hash.is_empty(),
            url: None,
            problem: None,
        }
    }
}

async fn describe(
    user: &User,
    key: &AccessKey,
    all: &[IdentityRow],
    row: &ShareLinkRow,
) -> FsResult<ListedLink> {
    let own = &user.tenant.delegation.identity;
    let owner_id = row.id.unwrap_or_default().identity;
    if let Some(owner) = all.iter().find(|owner| owner.id == owner_id && owner.id != own.id) {
        let path = files::join(&owner.path, row.path.strip_prefix(b"/").unwrap_or(&row.path));
        return Ok(ListedLink::new(row, owner, &path));
    }

    let mut link = ListedLink::new(row, own, &row.path);
    link.url = Some(Address::of_row(row).url(key, row.expires_ms));
    if let Target::Problem(problem) = target::find(&user.fs, &row.path, Some(row.ino)).await? {
        link.problem = Some(problem);
    }
    Ok(link)
}

pub async fn list(
    user: User,
    Extension(caller): Extension<Arc<Caller>>,
    Form(request): Form<ListRequest>,
) -> Reply<LinkListing> {
    let key = caller.proved_key()?;
    let leader = if request.all { user.admin()? } else { &user.tenant.delegation.admin };

    let mut page = leader.links(request.all, request.after?).await?;
    while page.links.is_empty() && page.next.is_some() {
        page = leader.links(request.all, page.next).await?;
    }

    let owners = if request.all { leader.identities().await? } else { Vec::new() };
    let links = try_join_all(page.links.iter().map(|row| describe(&user, key, &owners, row))).await?;
    Ok(Json(LinkListing { links, next: page.next.map(format_id) }))
}

request! {
    pub struct WithdrawRequest {
        /// The link's id. Withdrawing a link that has ended succeeds.
        id: Field<LinkId>,
    }
}

pub async fn withdraw(user: User, Form(request): Form<WithdrawRequest>) -> Reply {
    let id = request.id?.ok_or_else(|| Failure::bad_request("The link's id is missing."))?;
    let own = &user.tenant.delegation;
    let leader = if id.identity == own.identity.id { &own.admin } else { user.admin()? };
    leader.withdraw_link(id).await?;
    Ok(Json(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_link_expires() {
        assert_eq!(lifetime_ms(Some(Seconds(1))).unwrap(), 1000);
        assert!(lifetime_ms(Some(Seconds(30 * 86_400))).is_ok());
        for seconds in [None, Some(0), Some(30 * 86_400 + 1), Some(u64::MAX)] {
            assert!(lifetime_ms(seconds.map(Seconds)).is_err());
        }
    }

    #[test]
    fn only_a_whole_id_is_read() {
        let id = LinkId { identity: u64::MAX, number: 1 };
        let text = format_id(id);
        assert_eq!(LinkId::parse(&text).unwrap(), id);
        assert!((0..text.len()).all(|end| LinkId::parse(&text[..end]).is_err()));
    }
}
