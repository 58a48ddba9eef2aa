//! One session that applies its commands directly to the state machine.

use crate::rows::Rows;
use dfs_master::state::{self, Applied, BATCH_VERSION, Kv, WriteSet};
use dfs_proto::v1::{self, answer, command, mutation, system, system_answer};
use std::io;
use std::time::SystemTime;

pub struct Machine {
    pub rows: Rows,
    session: u64,
    seq: u64,
}

fn stamped(body: command::Body) -> v1::Command {
    let now = Some(v1::Timestamp::from_system(SystemTime::now()));
    v1::Command { now, body: Some(body), ..v1::Command::default() }
}

fn has_failed(result: &Applied) -> bool {
    match result {
        Applied::Answer(result) => matches!(result.body, Some(answer::Body::Failure(_))),
        Applied::System(result) => matches!(result.body, Some(system_answer::Body::Failure(_))),
    }
}

impl Machine {
    pub fn new(rows: Rows) -> io::Result<Self> {
        let mut machine = Self { rows, session: 0, seq: 0 };
        machine.session = machine.cluster()?.next_session;
        machine.system(system::Op::OpenSession(v1::OpenSession { nonce: 1, ..Default::default() }))?;
        Ok(machine)
    }

    pub fn cluster(&self) -> io::Result<v1::ClusterRow> {
        state::cluster_row(&self.rows.resident)?.ok_or_else(|| io::Error::other("the backup has no cluster"))
    }

    pub fn system(&mut self, op: system::Op) -> io::Result<()> {
        let writes = self.run(vec![stamped(command::Body::System(v1::System { op: Some(op) }))])?;
        self.rows.resident.apply(&writes)
    }

    pub fn mutate(&mut self, uid: u32, ops: Vec<mutation::Op>) -> io::Result<()> {
        let writes = self.writes_of(uid, ops)?;
        self.rows.resident.apply(&writes)
    }

    /// The caller stores them.
    pub fn writes_of(&mut self, uid: u32, ops: Vec<mutation::Op>) -> io::Result<WriteSet> {
        let lowest_unanswered = self.seq + 1;
        let mut commands = Vec::with_capacity(ops.len());
        for op in ops {
            self.seq += 1;
            commands.push(v1::Command {
                session: self.session,
                seq: self.seq,
                lowest_unanswered,
                cred: Some(v1::Cred { uid, gid: uid, groups: Vec::new() }),
                ..stamped(command::Body::Mutation(v1::Mutation { op: Some(op) }))
            });
        }
        self.run(commands)
    }

    fn run(&self, commands: Vec<v1::Command>) -> io::Result<WriteSet> {
        let (writes, results) =
            state::apply(&self.rows.resident, &v1::Batch { version: BATCH_VERSION, commands })?;
        if let Some(refusal) = results.into_iter().find(has_failed) {
            return Err(io::Error::other(format!("a command was refused: {refusal:?}")));
        }
        Ok(writes)
    }
}
