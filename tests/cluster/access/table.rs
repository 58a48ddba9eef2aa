//! Every RPC and every operation, with every kind of credential. The lists are compared with the `.proto`
//! files.

use super::*;
use dfs_proto::v1::mirror_change::Op as Mirror;
use dfs_proto::v1::mirror_row::State;
use dfs_proto::v1::tree_change::Op as Change;
use dfs_proto::v1::tree_query::Topic;
use dfs_transport::tls::WithTls;
use std::collections::BTreeSet;
use tonic::Code;

/// Who passes: `a`dmin, `m`achine, `u`ser, `c`hunk daemon, `M`aster, and `t`: TLS without a credential.
pub(super) const RPCS: &[(&str, &str)] = &[
    ("Session/Attach", "amu"),
    ("Control/Attach", "c"),
    ("Raft/Append", "M"),
    ("Raft/Vote", "M"),
    ("Raft/Snapshot", "M"),
    ("Admin/Status", "aM"),
    ("Admin/Evict", "aM"),
    ("Admin/Fsck", "aM"),
    ("Admin/Gc", "aM"),
    ("Admin/ChangeNode", "aM"),
    ("Admin/ChangeTier", "aM"),
    ("Admin/ChangeMaster", "aM"),
    ("Admin/Backup", "aM"),
    ("Admin/BackupAndKeep", "aM"),
    ("Admin/ReleaseBackup", "aM"),
    ("Backups/Take", "aM"),
    ("Backups/Verify", "aM"),
    ("BackupStore/Execute", "M"),
    ("RevocationStore/Read", "M"),
    ("RevocationStore/Replace", "M"),
    ("Admin/ForgetNewer", "aM"),
    ("Admin/Describe", "aM"),
    ("Admin/Upgrade", "aM"),
    ("Admin/Keys", "aM"),
    ("Admin/CheckWrappingKey", "M"),
    ("Identities/Create", "aM"),
    ("Identities/List", "aM"),
    ("Identities/Revoke", "aM"),
    ("Identities/Change", "aM"),
    ("Identities/GrantLocks", "aM"),
    ("Identities/CreateJoinToken", "aM"),
    ("Identities/ChangeAuthority", "aM"),
    ("Identities/Join", "amucMt"),
    ("Identities/Renew", "amucM"),
    ("Identities/RenewExpired", "amucMt"),
    ("Identities/IssuePersonal", "amu"),
    ("Identities/GetAccessKey", "aM"),
    ("Identities/Delegate", "aM"),
    ("Identities/EndSession", "aM"),
    ("Identities/GetDirectoryKey", "am"),
    ("Sharing/CreateLink", "amu"),
    ("Sharing/GetLink", "aM"),
    ("Sharing/ListLinks", "amu"),
    ("Sharing/WithdrawLink", "amu"),
    ("Sharing/GetKeys", "amu"),
    ("Sharing/ReplaceSecret", "amu"),
    ("Sharing/CreateMountCredential", "amu"),
    ("Sharing/RevokeMountCredential", "amu"),
    ("Sharing/ListKeys", "aM"),
    ("Disks/List", "aM"),
    ("Disks/Change", "aM"),
    ("Limits/List", "aM"),
    ("Limits/Change", "aM"),
    ("Maintenance/Set", "aM"),
    ("Maintenance/CheckStop", "aM"),
    ("Monitor/Top", "amuM"),
    ("Monitor/Watch", "amu"),
    ("Monitor/ReadAudit", "aM"),
    ("Monitor/ListAlerts", "aM"),
    ("Monitor/ClearAlert", "aM"),
    ("Monitor/ReportRefusals", "M"),
    ("Jobs/List", "aM"),
    ("Overview/Get", "aM"),
    ("Trends/Get", "aM"),
    ("Logs/Read", "aM"),
    // Each request then needs a token.
    ("Chunk/Append", "amucM"),
    ("Chunk/Read", "amucM"),
    ("Chunk/Fetch", "amucM"),
];

/// The words of all protocol definitions, without comments. `}` is a word too.
fn definitions() -> Vec<String> {
    let files = std::fs::read_dir("../proto/proto").expect("the definitions");
    let text: String =
        files.map(|file| std::fs::read_to_string(file.expect("listed").path()).expect("read")).collect();
    let code = text
        .lines()
        .filter_map(|line| line.split("//").next())
        .collect::<Vec<_>>()
        .join(" ")
        .replace('}', " } ");
    code.split([' ', '(', ';', '{']).filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

/// Sends an empty request. Returns the refusal, if it is about the credential.
pub(super) async fn refusal(address: &str, env: &Env, rpc: &str) -> Option<String> {
    let mut client = tonic::client::Grpc::new(channel(env, address).await);
    client.ready().await.expect("ready");
    let path = format!("/dfs.v1.{rpc}").parse().expect("a path");
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let status = timeout(BOUND, client.server_streaming(tonic::Request::new(()), path, codec))
        .await
        .expect("in time")
        .err()?;
    assert!(!matches!(status.code(), Code::Unimplemented | Code::Unknown), "{rpc}: {status}");
    let is_refusal = matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied)
        && status.message().contains("credential");
    is_refusal.then(|| status.message().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_rpc_admits_exactly_its_roles() {
    let mut service = String::new();
    let mut defined = BTreeSet::new();
    for pair in definitions().windows(2) {
        if pair[0] == "service" {
            service.clone_from(&pair[1]);
        } else if pair[0] == "rpc" {
            defined.insert(format!("{service}/{}", pair[1]));
        }
    }
    assert_eq!(defined, RPCS.iter().map(|(rpc, _)| (*rpc).to_owned()).collect(), "each RPC needs a row");

    let secure = Secure::start().await;
    let master = secure.cluster.master.address();
    let chunkd = secure.cluster.chunkd.address();
    let strangers =
        Authorities::new(&ClusterKey::new(&[7; 16]).expect("long enough"), v1::Authorities::default());
    let mut foreign = strangers
        .and_then(|ca| ca.issue_offline("admin", Role::Admin, 0, u64::MAX, Vec::new()))
        .expect("issued");
    foreign.issued.authorities = offline(Role::Admin, 0).issued.authorities;
    let expired = secure.identity("expired", IdentityRow::default(), 1).await;
    let revoked = secure.identity("revoked", IdentityRow::default(), 0).await;
    secure.revoke("revoked").await;
    let barred = async {
        while refusal(chunkd, &revoked, "Chunk/Read").await.is_none() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(BOUND, barred).await.expect("the daemon learns of the revocation");
    let authority = foreign.issued.authorities.clone();
    let callers = [
        ('a', secure.admin.clone(), "role"),
        ('m', secure.identity("machine", IdentityRow::default(), 0).await, "role"),
        ('u', secure.identity("user", message!(IdentityRow { user: Some(user(1000)) }), 0).await, "role"),
        ('c', with(offline(Role::Chunkd, 0)), "role"),
        ('M', with(offline(Role::Master, 0)), "role"),
        ('t', Env::real().with_client_tls(authority.as_bytes()).expect("a certificate"), "is missing"),
        ('-', Env::real(), "is missing"),
        ('-', revoked, "was revoked"),
        ('-', expired, "has expired"),
        ('-', with(offline(Role::Admin, 7_200_000)), "has expired"),
        ('-', with(Credential::new(foreign.issued, foreign.key).expect("valid")), "is foreign"),
    ];
    let is_of_chunkd = |rpc: &str| rpc.starts_with("Chunk/") || rpc.contains("Store/");
    let served =
        RPCS.iter().map(|&(rpc, admitted)| (if is_of_chunkd(rpc) { chunkd } else { master }, rpc, admitted));
    for (address, rpc, admitted) in served.chain([(chunkd, "Logs/Read", "aM")]) {
        for (caller, env, cause) in &callers {
            let refusal = refusal(address, env, rpc).await;
            let expected = (!admitted.contains(*caller)).then_some(true);
            assert_eq!(
                refusal.as_ref().map(|line| line.contains(cause)),
                expected,
                "{rpc} by {caller} ({cause}): {refusal:?}"
            );
        }
    }
    secure.stop().await;
}

fn mirror(dir: u64, op: Mirror, snapshot: Option<Change>) -> request::Op {
    request::Op::Mutation(v1::Mutation { op: Some(op.on(dfs_proto::InodeNo(dir), snapshot)) })
}

/// As [`operations`]. `empty` is a directory in `dir`, and `snapshot` the root of a snapshot of `dir`.
fn mirror_operations(dir: u64, empty: u64, snapshot: u64) -> Vec<(request::Op, &'static str)> {
    let ask = |op| request::Op::Query(v1::Query { op: Some(query::Op::Tree(op)) });
    let changes = message!(ChangesQuery { new: snapshot });
    let hold = |op| mirror(dir, Mirror::Hold(message!(MirrorHold {})), Some(op));
    let claim = |dir, first| mirror(dir, Mirror::Claim(message!(MirrorClaim { first: Some(first) })), None);
    let promoted = message!(MirrorRow { state: State::Promoted.into() });
    let no_settings = v1::StoredSettings::new(&message!(SettingList {})).expect("small");
    let no_quota = Change::SetQuota(message!(Quota {}));

    vec![
        (ask(message!(TreeQuery { ino: dir, changes: Some(changes.into()) })), "......s"),
        (ask(message!(TreeQuery { ino: dir, mirrors: true })), "....pps"),
        (hold(Change::CreateSnapshot(message!(CreateSnapshot { name: "mirror-1".into() }))), "....pps"),
        (hold(Change::DeleteSnapshot("mirror-1".into())), "....pps"),
        (hold(Change::DeleteSnapshot("mirror-admin".into())), "pppppps"),
        (claim(empty, message!(MirrorRow {})), "...rpps"),
        (mirror(empty, Mirror::Store(no_settings), None), "...rpps"),
        (mirror(empty, Mirror::Apply(message!(ApplySetting {})), Some(no_quota)), "...rpps"),
        (mirror(empty, Mirror::Save(promoted), None), "...rpps"),
        (claim(dir, message!(MirrorRow { has_own_files: true })), ".pprpps"),
    ]
}

/// Root's own directory (0755) with a file (0600) and a symlink. The results are for an admin, a machine, a
/// machine confined to this directory, a read-only one, one with root squash, a user, and a machine confined
/// to another directory: `.` succeeds, `r` EROFS, `a` EACCES, `p` EPERM, `s` ESTALE, `d` ENODATA, `n` ENOENT.
fn operations(dir: u64, file: u64, symlink: u64) -> Vec<(request::Op, &'static str)> {
    vec![
        (op!(hold Open { ino: file, read: true }), "....aas"),
        (op!(hold Open { ino: file, write: true }), "...raas"),
        (op!(query Lookup { parent: dir, name: "file".into() }), "......s"),
        (op!(query GetAttr { ino: file }), "......s"),
        (op!(query ReadDir { ino: dir, plus: true, take: true }), "......s"),
        (op!(query ReadLink { ino: symlink }), "......s"),
        (op!(query ListXattr { ino: file }), "......s"),
        (op!(query GetSlices { ino: file, length: 1 }), "....aas"),
        (op!(query GetChunks { ino: file }), "....aas"),
        (op!(query Access { ino: file, mask: 6 }), "...raas"),
        (op!(query StatFs {}), "......."),
        (op!(query ResolvePath { path: "/..".into() }), "......."),
        (op!(mutation Create { parent: dir, name: "new".into(), kind: v1::Kind::File.into() }), "...raas"),
        (op!(mutation Link { ino: file, new_parent: dir, new_name: "link".into() }), "...rpps"),
        (
            op!(mutation Rename { parent: dir, name: "symlink".into(), new_parent: dir, new_name: "moved".into() }),
            "...raas",
        ),
        (op!(mutation SetAttr { ino: file, mode: Some(0o640) }), "...rpps"),
        (op!(mutation SetXattr { ino: file, name: "user.a".into() }), "...raas"),
        (op!(query GetXattr { ino: file, name: "user.a".into() }), "...daas"),
        (op!(mutation RemoveXattr { ino: file, name: "user.a".into() }), "...raas"),
        (op!(mutation Commit { ino: file }), "...raas"),
        (op!(mutation Fallocate { ino: file, length: 9 }), "...raas"),
        (op!(mutation CopyRange { from: file, to: file, to_offset: 100, length: 1 }), "...raas"),
        (op!(mutation AllocChunks { count: 1 }), "...r..."),
        (op!(mutation ReserveInos { buckets: 1 }), "...r..."),
        (op!(mutation Touch { items: vec![message!(TouchItem { ino: file })] }), "......."),
        (op!(hold TakeLease { ino: file, kind: v1::LeaseKind::LeaseWrite.into() }), "...aaas"),
        (op!(hold TakeLease { ino: dir, kind: v1::LeaseKind::LeaseWrite.into() }), "...aaas"),
        (op!(query ReadDir { ino: dir, plus: true, take: true, recall: true }), "......s"),
        (op!(hold TakeCredit { ino: file }), "......s"),
        (op!(hold TakeRate {}), "......."),
        (op!(hold ReportOpen { ino: file }), "......s"),
        (change(dir, Change::SetAuditOpens(true)), "..prpps"),
        (change(dir, Change::CreateSnapshot(message!(CreateSnapshot { name: "s".into() }))), "...rpps"),
        (change(dir, Change::LockSnapshot(message!(LockSnapshot { name: "s".into() }))), "..prpps"),
        (report(dir, Topic::ExclusiveBytes, "s"), "...nnns"),
        (change(dir, Change::DeleteSnapshot("s".into())), "...rpps"),
        (change(dir, Change::SetSchedule(message!(Schedule {}))), "...rpps"),
        (change(dir, Change::SetQuota(message!(Quota {}))), "..prpps"),
        (change(dir, Change::SetTrash(message!(SetTrash {}))), "...rpps"),
        (change(dir, Change::TakePlace(message!(TakePlace {}))), "sssrpps"),
        (change(file, Change::MarkCopy(message!(MarkCopy {}))), "ssprpps"),
        (change(dir, Change::PurgeTrash(message!(TrashKeys {}))), "...r..s"),
        (change(file, Change::SetVersions(1)), "...rpps"),
        (change(file, Change::KeepVersion(message!(KeepVersion {}))), "...raas"),
        (report(file, Topic::Snapshots, ""), "....aas"),
        (report(dir, Topic::Usage, ""), "......s"),
        (report(dir, Topic::Space, ""), "......s"),
        (report(dir, Topic::Trash, ""), "......s"),
        (report(dir, Topic::Quotas, ""), "......s"),
        (op!(hold Lock { ino: file }), "......s"),
        (op!(hold GetLock { ino: file }), "......s"),
        (op!(hold ReleaseLocks { ino: file }), "......."),
        (op!(hold CancelLock {}), "......."),
        (op!(hold SealChunk { chunk: 1 }), "ppppppp"),
        (op!(hold Close { ino: file }), "......."),
        (op!(mutation Unlink { parent: dir, name: "file".into() }), "...raas"),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_operation_follows_the_rule_of_its_identity() {
    let words = definitions();
    let listed = format!("{:?}", [operations(0, 0, 0), mirror_operations(0, 0, 0)]);
    for kind in ["Mutation", "Query", "Hold", "TreeChange", "MirrorChange"] {
        let at = words.windows(2).position(|words| words == ["message", kind]).expect("defined");
        let fields = words[at..].iter().skip_while(|word| *word != "oneof").take_while(|word| *word != "}");
        for name in fields.skip(3).step_by(4) {
            assert!(
                listed.to_lowercase().contains(&format!("({}(", name.replace('_', ""))),
                "{name} needs a row"
            );
        }
    }

    let secure = Secure::start().await;
    let elsewhere = secure.dir("/elsewhere", 0o755).await;
    for column in 0..7 {
        let dir = secure.dir(&format!("/{column}"), 0o755).await;
        let path = format!("/{column}/file");
        secure.files.write(&path, "contents").await.expect("written");

        let file = secure.set(&path, 0o600, 0).await;
        let create = op!(mutation Create { parent: dir, name: "symlink".into(), kind: v1::Kind::Symlink.into(), target: "x".into() });
        let mut admin = secure.attach(&secure.admin, hello()).await;
        let symlink = admin.attr(create).await.ino;

        let kind = v1::Kind::Dir.into();
        let create = op!(mutation Create { parent: dir, name: "empty".into(), kind: kind, mode: 0o755 });
        let empty = admin.attr(create).await.ino;
        let take = Change::CreateSnapshot(message!(CreateSnapshot { name: "mirror-admin".into() }));
        let taken = history::tree(&mut admin, change(dir, take)).await;
        let snapshot = taken.snapshots[0].attr.expect("attributes").ino;
        drop(admin);

        let rule = match column {
            2 => message!(IdentityRow { root: dir }),
            3 => message!(IdentityRow { read_only: true }),
            4 => message!(IdentityRow { root_squash: true }),
            5 => message!(IdentityRow { user: Some(user(1000)) }),
            6 => message!(IdentityRow { root: elsewhere }),
            _ => IdentityRow::default(),
        };

        let env = if column == 0 {
            secure.admin.clone()
        } else {
            secure.identity(&column.to_string(), rule, 0).await
        };

        let mut session = secure.attach(&env, v1::Hello { takes_leases: true, ..hello() }).await;
        for (op, results) in
            [operations(dir, file, symlink), mirror_operations(dir, empty, snapshot)].concat()
        {
            let expected = match results.as_bytes()[column] {
                b'r' => Some(ErrorCode::ErrorReadOnly),
                b'a' => Some(ErrorCode::ErrorAccess),
                b'p' => Some(ErrorCode::ErrorNotPermitted),
                b's' => Some(ErrorCode::ErrorStale),
                b'n' => Some(ErrorCode::ErrorNotFound),
                b'd' => Some(ErrorCode::ErrorNoData),
                _ => None,
            };
            assert_eq!(session.send(op.clone()).await.err(), expected, "column {column}: {op:?}");
        }
    }
    secure.stop().await;
}
