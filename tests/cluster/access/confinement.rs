//! A confined client gets no name and no byte that its rule does not allow, and nothing after its revocation.

use super::*;
use futures::StreamExt;

fn assert_refused(reply: v1::ReadReply) {
    assert!(reply.data.is_empty());
    crate::refused(reply.failure, ErrorCode::ErrorBadToken);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_path_number_or_reclaim_leads_out_of_the_subtree() {
    let secure = Secure::start().await;
    let (outside, inside) = (secure.dir("/outside", 0o777).await, secure.dir("/outside/inside", 0o777).await);
    let leaving = secure.dir("/outside/inside/leaving", 0o777).await;
    secure.files.write("/outside/secret", "secret").await.expect("written");

    let secret = secure.set("/outside/secret", 0o666, 0).await;
    let env = secure.identity("tenant", message!(IdentityRow { root: inside }), 0).await;
    let claims = v1::Hello {
        opens: vec![v1::OpenFile { ino: secret, count: 1, reader: Some(user(0)), writer: Some(user(0)) }],
        locks: vec![message!(HeldLock { ino: secret, r#type: v1::lock::Type::Write.into() })],
        ..hello()
    };

    let mut tenant = secure.attach(&env, claims).await;
    for up in [
        op!(query Lookup { parent: 1, name: "..".into() }),
        op!(query Lookup { parent: inside, name: "..".into() }),
        op!(query ResolvePath { path: "/leaving/../../..".into() }),
    ] {
        let attr = tenant.attr(up).await;
        assert_eq!((attr.ino, attr.parent, attr.size), (1, 1, 1));
    }

    assert_eq!(
        tenant.send(op!(query ResolvePath { path: "/../secret".into() })).await,
        Err(ErrorCode::ErrorNotFound)
    );

    let own = tenant.attr(op!(mutation Create { parent: leaving, name: "own".into(), kind: v1::Kind::File.into(), open: true })).await.ino;
    open(&mut tenant, leaving).await;
    secure.files.rename("/outside/inside/leaving", "/outside/left").await.expect("moved");
    secure.files.sync().await.expect("synced");
    tenant.send(op!(mutation Fallocate { ino: own, length: 1 })).await.expect("an open file stays usable");

    for escape in [
        op!(query GetSlices { ino: secret, length: 1 }),
        op!(query Lookup { parent: leaving, name: "..".into() }),
        op!(query ReadDir { ino: leaving }),
        op!(mutation Link { ino: secret, new_parent: 1, new_name: "link".into() }),
        op!(mutation Link { ino: own, new_parent: 1, new_name: "link".into() }),
        op!(mutation Rename { parent: outside, name: "secret".into(), new_parent: 1, new_name: "moved".into() }),
        op!(mutation CopyRange { from: secret, to: own, length: 6 }),
        op!(mutation Commit { ino: secret, confirms: Some(v1::Confirmed::default()) }),
    ] {
        assert_eq!(tenant.send(escape.clone()).await, Err(ErrorCode::ErrorStale), "{escape:?}");
    }

    secure
        .attach(&secure.admin, hello())
        .await
        .send(op!(hold Lock { ino: secret }))
        .await
        .expect("the claimed lock is void");
    secure.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_gets_no_byte_of_a_neighbour_in_its_chunk_and_none_after_revocation() {
    let secure = Secure::start().await;
    secure.dir("/private", 0o700).await;
    for (path, contents) in
        [("/before", "SECRET"), ("/own", "public"), ("/after", "SECRET"), ("/private/file", "SECRET")]
    {
        secure.files.write(path, contents).await.expect("written");
    }
    let before = secure.set("/before", 0o600, 2000).await;
    let own = secure.set("/own", 0o600, 1000).await;
    let hidden = secure.set("/private/file", 0o644, 0).await;
    let env = secure.identity("user", message!(IdentityRow { user: Some(user(1000)) }), 0).await;
    let claim = |ino| v1::OpenFile { ino, count: 1, reader: Some(user(2000)), writer: None };
    let claims = v1::Hello { opens: vec![claim(before), claim(hidden)], takes_leases: true, ..hello() };
    let mut session = secure.attach(&env, claims).await;
    assert_eq!(
        session.send(op!(query GetSlices { ino: before, length: 6 })).await,
        Err(ErrorCode::ErrorAccess)
    );
    assert_eq!(
        session.send(op!(query GetSlices { ino: hidden, length: 6 })).await,
        Err(ErrorCode::ErrorStale)
    );

    let opened = open(&mut session, own).await;
    let access = &opened.layout.as_ref().expect("a layout").chunks[0];
    let ([v1::RangeToken { start, token, .. }], chunk) = (&access.ranges[..], access.chunk) else {
        panic!("{access:?}")
    };
    assert!(opened.beside.is_empty() && access.token.is_empty());
    let whole = open(&mut secure.attach(&secure.admin, hello()).await, own)
        .await
        .layout
        .expect("a layout")
        .chunks
        .remove(0)
        .token;
    let around = Reads::open(&secure, &secure.admin).await.read(chunk, start - 6, 18, &whole).await.data;
    assert!(
        String::from_utf8_lossy(&around).contains("SECRETpublicSECRET"),
        "the files are neighbours: {around:?}"
    );

    let mut reads = Reads::open(&secure, &env).await;
    let reply = reads.read(chunk, *start, 1, token).await;
    assert_eq!((&reply.data[..], reply.files), (&b"public"[..], None));
    assert_refused(reads.read(chunk, start - 1, 2, token).await);
    assert_refused(reads.read(chunk, *start, 7, token).await);
    assert_refused(reads.read(chunk, *start, 1, &whole).await);
    assert_refused(reads.read(chunk, *start, 1, &Bytes::new()).await);
    let mut daemon = ChunkClient::new(channel(&env, secure.cluster.chunkd.address()).await);
    let fetched = daemon
        .fetch(message!(FetchRequest { version: 1, chunk: chunk, length: start + 6, token: token.clone() }))
        .await;
    let first = fetched.expect("a stream").into_inner().next().await.expect("a reply").expect("no error");
    crate::refused(first.failure, ErrorCode::ErrorBadToken);

    secure.revoke("user").await;
    let cut_off = async {
        while reads.read(chunk, *start, 1, token).await.failure.is_none()
            || session.send(op!(query StatFs {})).await.is_ok()
        {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(5), cut_off).await.expect("the session and its token end within 5 s");
    secure.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_untrusted_writer_keeps_no_set_id_bit_passes_no_flag_and_blocks_no_log() {
    let secure = Secure::start().await;
    let rules = [
        ("user", message!(IdentityRow { user: Some(user(1000)) })),
        ("squashed", message!(IdentityRow { root_squash: true })),
    ];
    for (name, rule) in rules {
        let env = secure.identity(name, rule, 0).await;
        let path = format!("/{name}");
        secure.files.write(&path, "program").await.expect("written");
        let ino = secure.set(&path, 0o6777, 0).await;
        let opens = vec![v1::OpenFile { ino, count: 1, reader: None, writer: Some(user(0)) }];
        let mut session = secure.attach(&env, v1::Hello { opens: opens.clone(), ..hello() }).await;
        let Ok(Body::Chunks(new)) = session.send(op!(mutation AllocChunks { count: 1 })).await else {
            panic!("no chunk")
        };
        let slice = message!(CommitSlice {
            chunk: new.chunks[0].chunk,
            epoch: new.chunks[0].epoch,
            length: 1,
            record_end: 1
        });
        assert_eq!(session.attr(op!(mutation Commit { ino: ino, slices: vec![slice] })).await.mode, 0o777);
        let huge = op!(mutation Unlink { parent: 1, name: vec![b'x'; 9 << 20].into() });
        assert_eq!(session.send(huge).await, Err(ErrorCode::ErrorTooBig));

        let immutable =
            op!(mutation SetAttr { ino: ino, flags: Some(dfs_proto::posix::attr::FLAG_IMMUTABLE) });
        secure.attach(&secure.admin, hello()).await.attr(immutable).await;
        let mut session = secure.attach(&env, v1::Hello { opens, ..hello() }).await;
        let truncate = op!(mutation SetAttr { ino: ino, size: Some(0), by_handle: true });
        assert_eq!(session.send(truncate).await, Err(ErrorCode::ErrorAccess));
    }

    secure.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subtree_gets_no_byte_of_a_neighbour_in_its_chunk() {
    let secure = Secure::start().await;
    let inside = secure.dir("/inside", 0o777).await;
    for (path, contents) in [("/before", "SECRET"), ("/inside/own", "public"), ("/after", "SECRET")] {
        secure.files.write(path, contents).await.expect("written");
    }

    let own = secure.set("/inside/own", 0o644, 0).await;
    let env = secure.identity("tenant", message!(IdentityRow { root: inside }), 0).await;
    let mut tenant = secure.attach(&env, v1::Hello { takes_leases: true, ..hello() }).await;
    let opened = open(&mut tenant, own).await;
    let access = &opened.layout.as_ref().expect("a layout").chunks[0];
    let [v1::RangeToken { start, token, .. }] = &access.ranges[..] else { panic!("{access:?}") };

    assert!(opened.beside.is_empty() && access.token.is_empty());
    let mut reads = Reads::open(&secure, &env).await;
    assert_eq!(&reads.read(access.chunk, *start, 6, token).await.data[..], b"public");
    assert_refused(reads.read(access.chunk, start - 6, 6, token).await);
    assert_refused(reads.read(access.chunk, start + 6, 6, token).await);
    secure.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_outlasts_a_chmod_and_a_reconnect_but_a_create_shows_no_layout() {
    let secure = Secure::start().await;
    secure.files.write("/file", "contents").await.expect("written");
    let ino = secure.set("/file", 0o644, 2000).await;
    let env = secure.identity("user", message!(IdentityRow { user: Some(user(1000)) }), 0).await;
    let first = hello();
    let mut session = secure.attach(&env, first.clone()).await;
    open(&mut session, ino).await;
    secure.set("/file", 0o600, 2000).await;
    let opens = vec![v1::OpenFile { ino, count: 1, reader: Some(user(1000)), writer: None }];
    let resumed = secure.attach(&env, v1::Hello { session: session.id, opens, ..first }).await;
    let layout = op!(query GetSlices { ino: ino, length: 8 });
    RawSession { seq: session.seq, ..resumed }.send(layout.clone()).await.expect("the file is still open");

    let mut other = secure.attach(&env, hello()).await;
    let _existing = other
        .send(
            op!(mutation Create { parent: 1, name: "file".into(), kind: v1::Kind::File.into(), open: true }),
        )
        .await;
    assert_eq!(other.send(layout).await, Err(ErrorCode::ErrorAccess));
    secure.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_allocation_exceeds_the_bounds_only_for_a_file_with_that_policy() {
    let secure = Secure::start().await;
    secure.files.write("/file", "contents").await.expect("written");
    let ino = secure.set("/file", 0o644, 1000).await;
    let exception = op!(mutation SetAttr { ino: ino, replicas: Some(9), chunk_size: Some(4096) });
    secure.attach(&secure.admin, hello()).await.attr(exception).await;

    let env = secure.identity("user", message!(IdentityRow { user: Some(user(1000)) }), 0).await;
    let mut session = secure.attach(&env, hello()).await;
    for is_open in [false, true] {
        let alloc = op!(mutation AllocChunks { count: 1, replicas: 9, chunk_size: 4096 });
        let Ok(Body::Chunks(new)) = session.send(alloc).await else { panic!("no chunk") };
        assert_eq!(new.chunks[0].wanted_replicas == 9, is_open);
        assert_eq!(new.chunks[0].capacity < 8192, is_open);
        session.send(op!(hold Open { ino: ino, write: true })).await.expect("opened");
    }
    secure.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_asynchronous_link_needs_access_to_the_file_too() {
    let secure = Secure::start().await;
    let dir = secure.dir("/shared", 0o777).await;
    let env = secure.identity("user", message!(IdentityRow { user: Some(user(1000)) }), 0).await;
    let mut session = secure.attach(&env, hello()).await;

    for (owner, expected) in [(2000, Err(ErrorCode::ErrorNotPermitted)), (1000, Ok(()))] {
        let path = format!("/{owner}");
        secure.files.write(&path, "contents").await.expect("written");
        let ino = secure.set(&path, 0o644, owner).await;

        let link = op!(mutation Link { ino: ino, new_parent: dir, new_name: "link".into() });
        assert_eq!(session.send_behind(link, Some(v1::Behind::default())).await.map(drop), expected);
    }
    secure.stop().await;
}
