//! The observer of one session stream: times each request, counts it for `dfs top`, and decides whether the
//! leader must record it.

use super::Monitor;
use super::attribution::{Attribution, Evidence};
use super::recorder::BATCH;
use super::top::Work;
use crate::leader::{NotLeading, store_failed};
use crate::namespace::link::SessionLink;
use crate::state;
use crate::state::access::scope::{self, Location};
use crate::state::audit::paths;
use bytes::Bytes;
use dfs_proto::access::id_of_key;
use dfs_proto::monitor::REPORTED_FILES_MAX;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{
    self, Activity, Actor, AuditRecord, Cred, ErrorCode, TopRow, hold, mutation, query, request,
};
use dfs_proto::{FsError, FsResult, InodeNo, SessionId};
use dfs_telemetry::trace::{Operation, Span};
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::time::Instant;

/// What a request addresses: an inode, or a name in it.
#[derive(Default, PartialEq)]
struct Target {
    ino: u64,
    name: Option<Bytes>,
    /// How it opens the inode, if it does.
    opens: Option<&'static str>,
}

impl Target {
    fn of(op: &mut request::Op) -> Self {
        let inode = |ino: Option<&mut u64>| Self { ino: ino.map_or(0, |ino| *ino), ..Self::default() };
        let entry = |ino, name: &Bytes| Self { ino, name: Some(name.clone()), opens: None };
        match op {
            request::Op::Mutation(v1::Mutation { op: Some(op) }) => match op.describe().names().next() {
                Some(name) => entry(name.parent.get(), name.name),
                None => inode(op.inodes().pop().copied().as_mut()),
            },
            request::Op::Query(v1::Query { op: Some(query::Op::Lookup(lookup)) }) => {
                entry(lookup.parent, &lookup.name)
            }
            request::Op::Query(v1::Query { op: Some(op) }) => inode(op.inode_mut()),
            request::Op::Hold(v1::Hold { op: Some(op) }) => {
                let opens = match op {
                    hold::Op::Open(open) if open.write => {
                        Some(if open.read { "read write" } else { "write" })
                    }
                    hold::Op::Open(_) | hold::Op::ReportOpen(_) => Some("read"),
                    _ => None,
                };
                Self { opens, ..inode(op.inode_mut()) }
            }
            _ => Self::default(),
        }
    }
}

struct Pending {
    operation: Operation,
    op: &'static str,
    uid: u32,
    target: Target,
    began: Instant,
    /// The user that `dfs top` charges. None: it was not running.
    charged: Option<u32>,
}

pub struct RequestObserver {
    pub monitor: Arc<Monitor>,
    link: Arc<SessionLink>,
    client: TopRow,
    /// Only while `dfs top` runs.
    attribution: Option<Attribution>,
    /// By sequence number and order of arrival: a client may send a number twice.
    pending: BTreeMap<(u64, u64), Pending>,
    arrivals: u64,
}

impl RequestObserver {
    pub fn new(monitor: Arc<Monitor>, link: Arc<SessionLink>) -> Self {
        Self {
            client: monitor.client_row(link.session),
            attribution: None,
            monitor,
            link,
            pending: BTreeMap::new(),
            arrivals: 0,
        }
    }

    /// Refuses a change if an alert has made the identity read-only. One that was applied before gets its
    /// stored response.
    pub fn admit(&self, op: &request::Op, seq: u64, earlier: &[v1::EarlierSession]) -> FsResult<()> {
        let changes = match op {
            request::Op::Mutation(v1::Mutation { op: Some(op) }) => match op {
                mutation::Op::Commit(commit) => !commit.only_decides(),
                // The commit of buffered data then reports the error.
                op => !matches!(
                    op,
                    mutation::Op::Touch(_) | mutation::Op::AllocChunks(_) | mutation::Op::ReserveInos(_)
                ),
            },
            request::Op::Hold(v1::Hold { op: Some(hold::Op::Open(open)) }) => open.write,
            _ => false,
        };

        let is_applied = || {
            let sessions = earlier.iter().map(|before| SessionId(before.session)).chain([self.link.session]);
            matches!(op, request::Op::Mutation(_))
                && state::is_answered(&*self.link.namespace.kv(), sessions, seq).unwrap_or(false)
        };

        let is_read_only = || self.monitor.read_only.borrow().contains(&self.link.actor.identity);
        if changes && is_read_only() && !is_applied() {
            return Err(FsError::new(
                ErrorCode::ErrorReadOnly,
                "an alert has made this identity read-only: see `dfs alerts`",
            ));
        }
        Ok(())
    }

    /// Begins to observe a request. None: a different pending request has its sequence number, so their
    /// responses could be confused.
    pub fn begin(&mut self, request: &mut v1::Request, cred: &Cred) -> Option<Span> {
        // Every response ends one observation, so a request without an operation needs one too.
        let mut unknown = request::Op::Hold(v1::Hold::default());
        let op = request.op.as_mut().unwrap_or(&mut unknown);
        let operation = Operation::begin(op.name(), request.trace);

        let mut uid = cred.uid;
        if let request::Op::Mutation(v1::Mutation { op: Some(op) }) = op {
            uid = self.link.author(op, cred).unwrap_or(uid);
        }
        if let request::Op::Hold(v1::Hold { op: Some(hold::Op::Open(open)) }) = op {
            // The prefetched layouts would open the neighbouring files without a record.
            open.beside &= !self.monitor.directives.borrow().report_opens;
        }

        if let Some(compound) = &mut request.compound {
            // So would a layout with a lookup.
            compound.layout &= !self.monitor.directives.borrow().report_opens;
        }

        let target = Target::of(op);
        let same_number = self.pending.range((request.seq, 0)..=(request.seq, u64::MAX)).next();
        if same_number.is_some_and(|(_, other)| (other.op, &other.target) != (op.name(), &target)) {
            return None;
        }

        let span = operation.span().clone();
        let ino = match request.behind {
            Some(behind) if target.name.is_some() => behind.ino,
            _ => target.ino,
        };
        let charged = self.charge(op, cred, request.caller, ino);
        let pending = Pending { operation, op: op.name(), uid, target, began: Instant::now(), charged };
        self.arrivals += 1;
        self.pending.insert((request.seq, self.arrivals), pending);
        Some(span)
    }

    /// The user that one of the client's users acts as.
    fn mapped(&self, uid: u32) -> u32 {
        self.link.rule.cred(Some(Cred { uid, ..Cred::nobody() })).uid
    }

    /// None: `dfs top` is not running.
    fn attribution(&mut self) -> Option<&mut Attribution> {
        if !self.monitor.directives.borrow().report_activity {
            self.attribution = None;
        } else if self.attribution.is_none() {
            self.attribution = Some(Attribution::new(self.mapped(0)));
        }
        self.attribution.as_mut()
    }

    /// The user that `dfs top` charges for a request, if it is running.
    fn charge(&mut self, op: &request::Op, cred: &Cred, caller: Option<u32>, ino: u64) -> Option<u32> {
        self.attribution()?;

        const NOBODY_KNOWN: u32 = u32::MAX;
        let writer = self.link.namespace.tables().opens.writer(self.link.session, InodeNo(ino), NOBODY_KNOWN);
        let evidence = Evidence {
            uid: cred.uid,
            caller: caller.map(|uid| self.mapped(uid)),
            ino,
            writer: writer.filter(|uid| *uid != NOBODY_KNOWN),
        };
        Some(self.attribution()?.charge(op, &evidence))
    }

    fn count(&self, uid: u32, ino: u64, activity: Activity) {
        let work = Work { identity: self.link.rule.identity, session: self.link.session.get(), uid, ino };
        self.monitor.watchers.add(&self.client, work, activity);
    }

    /// Counts the reads and writes that the client reports.
    pub fn count_reported(&mut self, files: &[v1::FileActivity]) {
        for file in files.iter().take(REPORTED_FILES_MAX + 1) {
            let uid = self.mapped(file.uid);
            let activity = file.activity.unwrap_or_default();
            if let Some(attribution) = self.attribution() {
                attribution.note(uid, file.ino, activity.written_bytes > 0);
            }
            self.count(uid, file.ino, activity);
        }
    }

    /// Counts the waits that the client reports.
    pub fn count_waits(&self, reported: &[v1::Waits]) {
        for waits in reported.iter().take(v1::WaitCause::ALL.len()) {
            let activity = waits.activity.unwrap_or_default();
            self.monitor.watchers.add_waits(&self.client, self.link.rule.identity, waits.cause(), activity);
        }
    }

    /// Ends the observation of a request. Returns the record that must be committed before the response is
    /// sent.
    pub fn end(&mut self, reply: &v1::Reply) -> Option<AuditRecord> {
        let key = *self.pending.range((reply.seq, 0)..=(reply.seq, u64::MAX)).next()?.0;
        let request = self.pending.remove(&key)?;
        let activity = Activity::of_one(request.began.elapsed());
        self.monitor.requests.count(request.op, activity);
        if let Some(uid) = request.charged {
            self.count(uid, request.target.ino, activity);
        }

        let mode = request.target.opens;
        let record = match reply.answer.as_ref()?.body.as_ref()? {
            Body::Failure(failure) => self.denial_record(&request, failure.code()),
            // The response names the file, so a repeated sequence number cannot hide an open.
            Body::Opened(opened) => self.open_record(opened.attr?.ino, mode.unwrap_or_default()),
            Body::Tree(_) if request.op == "set_audit_opens" => self.monitor.refresh().map(|()| None),
            _ => self.open_record(request.target.ino, mode?),
        };
        self.attribute(record, reply.seq, request.uid)
    }

    /// Records the opens that a reconnecting client claims, which need not have been opened before.
    pub async fn record_reopens(&self, readers: Vec<(u64, u32)>) -> Result<(), NotLeading> {
        for group in readers.chunks(BATCH) {
            let records =
                group.iter().filter_map(|(ino, uid)| self.attribute(self.open_record(*ino, "read"), 0, *uid));
            self.monitor
                .record(records.map(|record| AuditRecord { op: "reopen".to_owned(), ..record }).collect())
                .await?;
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    fn attribute(&self, record: io::Result<Option<AuditRecord>>, seq: u64, uid: u32) -> Option<AuditRecord> {
        let mut record = record.map_err(|error| store_failed("making an audit record", &error)).ok()??;
        record.actor = Some(Actor { uid: Some(uid), ..self.link.actor.clone() });
        record.request = id_of_key(
            &[&self.link.session.get().to_be_bytes()[..], &seq.to_be_bytes(), &record.encode_to_vec()]
                .concat(),
        );
        Some(record)
    }

    fn open_record(&self, ino: u64, mode: &str) -> io::Result<Option<AuditRecord>> {
        if !self.monitor.directives.borrow().report_opens {
            return Ok(None);
        }
        let path = paths::with(&*self.link.namespace.kv(), |paths| paths.of_audited(InodeNo(ino)))?;
        let detail = if InodeNo(ino).is_live() { mode } else { "read earlier content" };
        Ok(path.map(|path| AuditRecord {
            op: "open".to_owned(),
            path,
            ino,
            detail: detail.to_owned(),
            ..AuditRecord::default()
        }))
    }

    fn denial_record(&self, request: &Pending, code: ErrorCode) -> io::Result<Option<AuditRecord>> {
        request.operation.span().fail(code);
        let kv = self.link.namespace.kv();
        let ino = InodeNo(request.target.ino);
        let error = match (code, &self.link.rule.scope) {
            // On the mount the kernel denies these without a record, so a walk over closed homes raises no alert.
            (ErrorCode::ErrorAccess, _) if self.link.rule.is_personal() => return Ok(None),
            (ErrorCode::ErrorAccess | ErrorCode::ErrorNotPermitted | ErrorCode::ErrorReadOnly, _) => {
                code.name()
            }
            (ErrorCode::ErrorStale, Some(scope)) if scope::locate(&*kv, scope, ino)? == Location::Outside => {
                "out_of_scope".to_owned()
            }
            _ => return Ok(None),
        };

        let (path, ino) = paths::with(&*kv, |paths| match &request.target.name {
            Some(name) => (paths.of_name(ino, name), 0),
            None => (paths.of_inode(ino), ino.get()),
        });
        let detail = request.target.opens.unwrap_or_default().to_owned();

        Ok(Some(AuditRecord {
            op: request.op.to_owned(),
            path: path?,
            ino,
            error,
            detail,
            ..AuditRecord::default()
        }))
    }
}
