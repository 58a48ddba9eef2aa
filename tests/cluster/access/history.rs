//! Snapshots, versions and the trash show a confined client nothing that the live tree would not.

use super::*;
use dfs_proto::InodeNo;
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::tree_change::Op as Change;
use dfs_proto::v1::tree_query::Topic;

pub(super) async fn tree(session: &mut RawSession, op: request::Op) -> v1::TreeReport {
    match session.send(op).await {
        Ok(Body::Tree(report)) => report,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_inode_number_leads_into_the_history_of_others() {
    let secure = Secure::start().await;
    let inside = secure.dir("/inside", 0o755).await;
    let outside = secure.dir("/outside", 0o700).await;
    secure.dir("/inside/private", 0o700).await;
    let mut files = Vec::new();
    for (path, uid) in [("/inside/own", 1000), ("/inside/private/file", 0), ("/outside/secret", 0)] {
        secure.files.write(path, "contents").await.expect("written");
        files.push(secure.set(path, 0o644, uid).await);
    }
    let own = files[0];
    let private = files[1];
    let secret = files[2];
    let mut admin = secure.attach(&secure.admin, hello()).await;
    tree(&mut admin, change(secret, Change::SetVersions(1))).await;
    let mut first = async |op| tree(&mut admin, op).await.snapshots[0].attr.expect("attributes").ino;
    let snapshot = |dir| change(dir, Change::CreateSnapshot(message!(CreateSnapshot { name: "s".into() })));
    let version = first(report(secret, Topic::Snapshots, "")).await;
    let in_inside = first(snapshot(inside)).await - inside;
    let in_outside = first(snapshot(outside)).await - outside;
    let in_root = first(snapshot(1)).await - 1;
    admin.attr(op!(mutation SetAttr { ino: secret, size: Some(1) })).await;
    secure.set("/inside/private", 0o755, 0).await;
    for path in ["/inside/own", "/outside/secret"] {
        secure.files.remove(path).await.expect("removed");
    }
    secure.files.sync().await.expect("synced");
    let keys = tree(&mut admin, report(1, Topic::Trash, "/outside"))
        .await
        .trash
        .iter()
        .filter_map(|entry| entry.key)
        .collect();
    let purge = change(1, Change::PurgeTrash(v1::TrashKeys { keys }));
    let hidden =
        [InodeClass::Trash(InodeNo(secret)), InodeClass::Listing(InodeNo(outside)), InodeClass::Holder(1)]
            .map(|class| class.number().get());

    for (name, rule, also_hidden, own_path) in [
        ("tenant", message!(IdentityRow { root: inside }), in_root + 1, "/own"),
        ("user", message!(IdentityRow { user: Some(user(1000)) }), in_inside + private, "/inside/own"),
    ] {
        let forbidden = [
            &hidden[..],
            &[secret, version, in_inside + secret, in_outside + secret, in_root + secret, also_hidden],
        ]
        .concat();

        let opens = forbidden
            .iter()
            .map(|ino| v1::OpenFile { ino: *ino, count: 1, reader: Some(user(0)), writer: Some(user(0)) })
            .collect();

        let mut session =
            secure.attach(&secure.identity(name, rule, 0).await, v1::Hello { opens, ..hello() }).await;
        for ino in forbidden {
            for op in [
                op!(query GetAttr { ino: ino }),
                op!(query ReadDir { ino: ino }),
                op!(hold Open { ino: ino, read: true }),
                op!(query GetSlices { ino: ino }),
            ] {
                assert_eq!(session.send(op.clone()).await, Err(ErrorCode::ErrorStale), "{name}: {op:?}");
            }
        }

        let trash = tree(&mut session, report(1, Topic::Trash, "")).await.trash;
        assert_eq!(trash.iter().map(|entry| &entry.path).collect::<Vec<_>>(), [own_path]);
        for ino in [in_inside + own, trash[0].attr.expect("attributes").ino] {
            assert_eq!(open(&mut session, ino).await.layout.expect("a layout").slices.len(), 1);
            assert_eq!(
                session.send(op!(mutation SetAttr { ino: ino, size: Some(0) })).await,
                Err(ErrorCode::ErrorReadOnly)
            );
        }

        tree(&mut session, purge.clone()).await;
        assert_eq!(tree(&mut admin, report(1, Topic::Trash, "")).await.trash.len(), 2);
    }
    secure.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_root_that_an_admin_chose_opens_the_snapshots_above_it() {
    let secure = Secure::start().await;
    secure.dir("/closed", 0o700).await;
    let docs = secure.dir("/closed/docs", 0o755).await;
    let tenant = secure.identity("tenant", message!(IdentityRow { root: docs }), 0).await;
    let mut admin = secure.attach(&secure.admin, hello()).await;
    let snapshot = change(1, Change::CreateSnapshot(message!(CreateSnapshot { name: "s".into() })));
    let earlier_docs = tree(&mut admin, snapshot).await.snapshots[0].attr.expect("attributes").ino - 1 + docs;
    secure.set("/closed", 0o755, 0).await;

    let mut session = secure.attach(&tenant, hello()).await;
    let listed = tree(&mut session, report(1, Topic::SnapshotsAbove, "")).await.snapshots;
    assert_eq!(listed[0].attr.expect("attributes").ino, earlier_docs);
    assert!(session.send(op!(query ReadDir { ino: earlier_docs })).await.is_ok());

    let ann = secure.identity("ann", message!(IdentityRow { user: Some(user(1000)) }), 0).await;
    let key = PrivateKey::generate().expect("a key");
    let request = message!(PersonalRequest { root: docs, public_key: key.public().to_vec().into() });
    let channel = channel(&ann, secure.cluster.master.address()).await;
    let issued = IdentitiesClient::new(channel).issue_personal(request).await;
    let certificates = issued.expect("issued").into_inner().certificates.expect("certificates");

    let mut session = secure.attach(&with(Credential::new(certificates, key).expect("valid")), hello()).await;
    assert_eq!(session.send(op!(query ReadDir { ino: earlier_docs })).await, Err(ErrorCode::ErrorStale));
    assert_eq!(tree(&mut session, report(1, Topic::SnapshotsAbove, "")).await.snapshots, []);
    secure.stop().await;
}
