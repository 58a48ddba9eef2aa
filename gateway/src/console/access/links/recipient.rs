//! Serves a link to its recipient, who has no session.

use super::address::{Address, Binding, LinkQuery};
use super::page::Obstacle;
use super::passwords::Verdict;
use super::target::{self, LinkProblem, Target};
use crate::console::api::{Argument, Inputs};
use crate::console::messages::Form;
use crate::console::request::request;
use crate::console::{content, session};
use crate::files::found;
use crate::http::{Parameters, Refusal, Response, text_header};
use crate::tenants::Caller;
use axum::Extension;
use base64::prelude::{BASE64_STANDARD, Engine};
use dfs_client::v1::{LinkId, ShareLinkRow};
use dfs_proto::access::access_key::Grant;
use hyper::{HeaderMap, StatusCode, Uri, header};
use std::sync::Arc;

/// Only a link's handlers take the address.
impl Argument for Uri {
    fn describe(inputs: &mut Inputs) {
        inputs.has_link_query = true;
    }
}

request! {
    pub struct PasswordForm {
        /// The link's password.
        password: Vec<u8>,
    }
}

/// The password of Basic authentication, with any user name.
fn basic_password(headers: &HeaderMap) -> Option<Vec<u8>> {
    let (scheme, encoded) = text_header(headers, header::AUTHORIZATION)?.split_once(' ')?;
    let pair =
        BASE64_STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    pair.splitn(2, |byte| *byte == b':').nth(1).map(Vec::from)
}

pub async fn get(
    Extension(caller): Extension<Arc<Caller>>,
    Form(query): Form<LinkQuery>,
    _: Uri,
    headers: HeaderMap,
) -> Response {
    let password = basic_password(&headers).unwrap_or_default();
    serve(&caller, &query, password, &headers).await.unwrap_or_else(|obstacle| obstacle.respond(&headers))
}

pub async fn post(
    Extension(caller): Extension<Arc<Caller>>,
    Form(form): Form<PasswordForm>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let query = LinkQuery::from(&Parameters::of_query(&uri));
    serve(&caller, &query, form.password, &headers)
        .await
        .unwrap_or_else(|obstacle| obstacle.respond(&headers))
}

async fn serve(
    caller: &Caller,
    query: &LinkQuery,
    password: Vec<u8>,
    headers: &HeaderMap,
) -> Result<Response, Obstacle> {
    let address = Address::parse(query).ok_or_else(|| caller.record_failure())?;
    let (owner, _) = session::verify_ticket(caller, &query.ticket, Grant::Share(&address.subject())).await?;

    let (path, ino) = match address.binding {
        Binding::Stored(number) => {
            // The gateway asks, because a call as a revoked owner would raise an intrusion alert.
            let id = LinkId { identity: owner.delegation.identity.id, number };
            let tenants = &caller.gateway.tenants;
            let Some(row) = found(tenants.admin.link(id).await)? else {
                // If its identity has ended, the keys must not outlast the link.
                tenants.expire_confirmations(&owner.delegation.identity.name);
                return Err(Refusal::Denied.into());
            };
            check_password(caller, &row, password).await?;
            (row.path.into(), Some(row.ino))
        }
        Binding::Inode(ino) => (address.path, Some(ino)),
        Binding::PathOnly => (address.path, None),
    };

    match target::find(owner.fs().await?, &path, ino).await? {
        Target::File(inode) => Ok(content::send(&owner, &inode, &path, headers).await?),
        Target::Problem(LinkProblem::Denied) => Err(Obstacle::Failed(StatusCode::FORBIDDEN)),
        Target::Problem(LinkProblem::Missing | LinkProblem::Replaced) => {
            Err(Obstacle::Failed(StatusCode::NOT_FOUND))
        }
    }
}

async fn check_password(caller: &Caller, row: &ShareLinkRow, password: Vec<u8>) -> Result<(), Obstacle> {
    if row.password_hash.is_empty() {
        return Ok(());
    }
    if password.is_empty() {
        return Err(Obstacle::NeedsPassword);
    }

    let passwords = &caller.gateway.link_passwords;
    match passwords.check(row.id.unwrap_or_default(), password, row.password_hash.to_vec()).await? {
        Verdict::Right => Ok(()),
        Verdict::Wrong => {
            caller.record_failure();
            Err(Obstacle::WrongPassword)
        }
        Verdict::Throttled => Err(Obstacle::TooManyGuesses),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;

    #[test]
    fn a_password_is_everything_after_the_first_colon() {
        let read = |scheme, pair| {
            basic_password(&headers(format!("authorization: {scheme} {}", BASE64_STANDARD.encode(pair))))
        };
        assert_eq!(read("Basic", "guest: a:é"), Some(" a:é".into()));
        assert_eq!(read("basic", ":a"), Some("a".into()));
        assert_eq!(read("Basic", "guest"), None);
        assert_eq!(read("Bearer", ":a"), None);
    }
}
