//! The masters keep each identity to its own links and keys, whatever a gateway checks.

use super::*;
use dfs_proto::v1::sharing_client::SharingClient;
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn links_and_keys_are_private_and_their_commands_can_be_repeated() {
    let secure = Secure::start().await;
    let client = async |name| {
        let env = secure.identity(name, message!(IdentityRow { user: Some(user(1000)) }), 0).await;
        SharingClient::new(channel(&env, secure.cluster.master.address()).await)
    };
    let mut ann = client("ann").await;
    let mut ben = client("ben").await;

    let create = message!(CreateLinkRequest { number: 1, lifetime_ms: 3_600_000 });
    let link = ann.create_link(create.clone()).await.unwrap().into_inner();
    assert_eq!(ann.create_link(create.clone()).await.unwrap().into_inner(), link);
    let other_file = v1::CreateLinkRequest { ino: 9, ..create };
    assert_eq!(ann.create_link(other_file).await.unwrap_err().code(), Code::AlreadyExists);

    let refusals = [
        ben.list_links(message!(ListLinksRequest { of_all: true })).await.unwrap_err(),
        ben.withdraw_link(message!(WithdrawLinkRequest { id: link.id })).await.unwrap_err(),
        ben.replace_secret(message!(ReplaceSecretRequest { name: "ann".into(), salt: 1 })).await.unwrap_err(),
    ];
    assert_eq!(refusals.map(|status| status.code()), [Code::PermissionDenied; 3]);
    assert_eq!(ann.list_links(message!(ListLinksRequest {})).await.unwrap().into_inner().links, [link]);

    let old = ann.get_keys(v1::OwnKeysRequest {}).await.unwrap().into_inner().key.unwrap().secret_key;
    let replace = |salt| message!(ReplaceSecretRequest { salt: salt, proved_secret: old.clone() });
    let new = ann.replace_secret(replace(1)).await.unwrap().into_inner();
    assert_eq!(ann.replace_secret(replace(1)).await.unwrap().into_inner(), new);
    assert_eq!(ann.replace_secret(replace(2)).await.unwrap_err().code(), Code::FailedPrecondition);

    drop((ann, ben));
    secure.stop().await;
}
