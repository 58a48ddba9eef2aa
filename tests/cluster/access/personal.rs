//! A personal certificate gives no more than the mount gives its user.

use super::table::{RPCS, refusal};
use super::*;

impl Secure {
    async fn personal(&self, mount: &Env, uid: u32, root: u64) -> Result<Env, tonic::Status> {
        let key = PrivateKey::generate().expect("a key");
        let public_key = key.public().to_vec().into();
        let request = message!(PersonalRequest { user: Some(user(uid)), root: root, public_key: public_key });

        let mut leader = IdentitiesClient::new(channel(mount, self.cluster.master.address()).await);
        let issued = leader.issue_personal(request).await?.into_inner().certificates.expect("issued");
        Ok(with(Credential::new(issued, key).expect("valid")))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_reaches_nothing_of_the_identity_itself() {
    let secure = Secure::start().await;
    let root = secure.personal(&secure.admin, 0, 1).await.expect("issued");

    let mut admitted = Vec::new();
    for (rpc, _) in RPCS.iter().filter(|(rpc, _)| !rpc.starts_with("Chunk/") && !rpc.contains("Store/")) {
        if refusal(secure.cluster.master.address(), &root, rpc).await.is_none() {
            admitted.push(*rpc);
        }
    }
    admitted.sort_unstable();
    assert_eq!(admitted, ["Identities/Renew", "Monitor/Top", "Monitor/Watch", "Session/Attach"]);
    assert!(refusal(secure.cluster.chunkd.address(), &root, "Logs/Read").await.is_some());

    let mut leader = IdentitiesClient::new(channel(&root, secure.cluster.master.address()).await);
    let renewal = leader.renew(v1::RenewRequest::default()).await.expect("answered").into_inner();
    assert_eq!((renewal.leads, renewal.certificates), (true, None));

    let file = secure.set("/ready", 0o666, 0).await;
    let mut session = secure.attach(&root, hello()).await;
    let lock = op!(mutation SetXattr { ino: file, lock: Some(Default::default()) });
    assert_eq!(session.send(lock).await, Err(ErrorCode::ErrorNotPermitted));
    secure.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_stays_within_the_mounts_root_and_reads_no_program_that_it_may_only_run() {
    let secure = Secure::start().await;
    let outside = secure.dir("/outside", 0o777).await;
    let inside = secure.dir("/inside", 0o777).await;
    secure.files.write("/inside/program", "secret").await.expect("written");
    let program = secure.set("/inside/program", 0o711, 0).await;

    let mut admin = secure.attach(&secure.admin, hello()).await;
    let snapshot = |name: &'static str| {
        change(1, v1::tree_change::Op::CreateSnapshot(message!(CreateSnapshot { name: name.into() })))
    };
    admin.send(snapshot("previous-tenant")).await.expect("taken");
    sleep(Duration::from_millis(5)).await;

    let mount = secure.identity("tenant", message!(IdentityRow { root: inside }), 0).await;
    for root in [outside, program, u64::MAX] {
        assert!(secure.personal(&mount, 1000, root).await.is_err(), "{root}");
    }

    let ann = secure.personal(&mount, 1000, 1).await.expect("issued");
    let opens = vec![message!(OpenFile { ino: program, count: 1, reader: Some(user(0)) })];
    let mut session = secure.attach(&ann, v1::Hello { opens, ..hello() }).await;
    assert_eq!(session.send(op!(hold Open { ino: program, exec: true })).await, Err(ErrorCode::ErrorAccess));
    assert!(session.send(op!(query GetSlices { ino: program, length: 6 })).await.is_err());
    assert_eq!(session.send(op!(query ReadDir { ino: outside })).await, Err(ErrorCode::ErrorStale));

    admin.send(snapshot("all")).await.expect("taken");
    let view = admin.attr(op!(query ResolvePath { path: "/.snapshots/all/inside".into() })).await.ino;
    let mut tenant = secure.attach(&mount, hello()).await;
    assert!(tenant.send(op!(query ReadDir { ino: view })).await.is_ok());
    assert_eq!(session.send(op!(query ReadDir { ino: view })).await, Err(ErrorCode::ErrorStale));

    let earlier =
        admin.attr(op!(query ResolvePath { path: "/.snapshots/previous-tenant/inside".into() })).await.ino;
    assert_eq!(tenant.send(op!(query ReadDir { ino: earlier })).await, Err(ErrorCode::ErrorStale));

    secure.revoke("tenant").await;
    assert!(refusal(secure.cluster.master.address(), &ann, "Session/Attach").await.is_some());
    secure.stop().await;
}
