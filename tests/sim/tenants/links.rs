//! A user creates and withdraws share links, and replaces its secret key. Whatever the faults, the leader
//! lists exactly the links that were acknowledged and have not ended.

use super::site::call_leader;
use crate::idle::HOUR;
use crate::mishaps::Outcome;
use dfs_client::Client;
use dfs_env::Env;
use dfs_proto::v1::sharing_client::SharingClient;
use dfs_proto::v1::{CreateLinkRequest, ListLinksRequest, ReplaceSecretRequest, WithdrawLinkRequest};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::sleep;

const LINKS: u64 = 8;
const WITHDRAW_EVERY: u64 = 3;
const REPLACE_EVERY: u64 = 5;
const PAUSE: Duration = Duration::from_secs(2);

pub async fn run(env: &Env, client: &Client) -> Outcome<()> {
    // The newest comes first.
    let mut expected = VecDeque::new();
    for number in 1..=LINKS {
        let lifetime_ms = HOUR.as_secs() * 1000;
        let link = CreateLinkRequest {
            number,
            path: "/shared".into(),
            ino: number,
            lifetime_ms,
            ..CreateLinkRequest::default()
        };
        let create = async |leader| SharingClient::new(leader).create_link(link.clone()).await;
        expected.push_front(call_leader(env, client, create).await);

        if number.is_multiple_of(WITHDRAW_EVERY) {
            let id = expected.pop_back().and_then(|oldest| oldest.id);
            let withdraw =
                async |leader| SharingClient::new(leader).withdraw_link(WithdrawLinkRequest { id }).await;
            call_leader(env, client, withdraw).await;
        }
        if number.is_multiple_of(REPLACE_EVERY) {
            let secret = ReplaceSecretRequest { salt: number, ..ReplaceSecretRequest::default() };
            let replace = async |leader| SharingClient::new(leader).replace_secret(secret.clone()).await;
            call_leader(env, client, replace).await;
            expected.clear();
        }
        sleep(PAUSE).await;

        let list = async |leader| SharingClient::new(leader).list_links(ListLinksRequest::default()).await;
        let listed = call_leader(env, client, list).await.links;
        if expected != listed {
            return Err(format!("the links are {listed:?}, not {expected:?}").into());
        }
    }
    Ok(())
}
