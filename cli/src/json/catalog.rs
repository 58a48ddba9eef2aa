//! Which command prints which type. The reference page and the compatibility scenario read this catalog from
//! the hidden command `dfs json-schema`.

use super::{
    access::*, backups::*, cluster::*, disks::*, files::*, history::*, machine::*, mirrors::*, monitor::*,
    storage::*,
};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Map, Value};
use std::collections::BTreeMap;

type Describe = fn(&mut SchemaGenerator) -> Printed;

/// A flag that changes the type has an entry of its own.
const COMMANDS: &[(&str, Describe)] = &[
    ("access create", one::<NewIdentity>),
    ("access export", one::<IdentityFile>),
    ("access import", one::<Vec<Imported>>),
    ("access key", one::<AccessKey>),
    ("access lock", one::<LockGrant>),
    ("access ls", one::<Vec<Identity>>),
    ("access renew", one::<Renewed>),
    ("access retire-ca", one::<Authorities>),
    ("access revoke", one::<Revoked>),
    ("access rotate-ca", one::<Authorities>),
    ("access set", one::<Identity>),
    ("alerts", one::<Vec<Alert>>),
    ("alerts clear", one::<AlertCleared>),
    ("append", one::<Appended>),
    ("audit", lines::<AuditRecord>),
    ("audit verify", one::<AuditVerified>),
    ("backup ls", one::<Vec<BackupHold>>),
    ("backup now", one::<AutomaticBackup>),
    ("backup release", one::<Released>),
    ("backup status", one::<AutomaticBackups>),
    ("backup verify", one::<BackupVerified>),
    ("bench", one::<Vec<Measurement>>),
    ("cache warm", one::<CacheWarmed>),
    ("cat", |_| Printed::Contents),
    ("cd", one::<Directory>),
    ("chmod", one::<Changed>),
    ("chown", one::<Changed>),
    ("client evict", one::<Evicted>),
    ("cluster init", one::<Setup>),
    ("cluster join", one::<Setup>),
    ("cluster token", one::<JoinToken>),
    ("cluster upgrade", one::<Upgrade>),
    ("completions", one::<Completions>),
    ("cp", one::<Copied>),
    ("df", one::<Space>),
    ("disk add", one::<DiskAdded>),
    ("disk drain", one::<DiskChange>),
    ("disk ls", one::<Vec<Disk>>),
    ("disk remove", one::<DiskChange>),
    ("disk set", one::<DiskClass>),
    ("disk undrain", one::<DiskChange>),
    ("doctor", one::<Diagnosis>),
    ("du", one::<Usages>),
    ("fsck", one::<Fsck>),
    ("gc", one::<Gc>),
    ("get", one::<Copied>),
    ("get --archive", one::<Transferred>),
    ("get --dry-run", lines::<PlannedChange>),
    ("health", one::<Health>),
    ("jobs", one::<Vec<Job>>),
    ("keys enable", one::<Keys>),
    ("keys ls", one::<Keys>),
    ("keys rotate", one::<Keys>),
    ("limit ls", one::<Vec<Limit>>),
    ("limit rm", one::<Vec<Limit>>),
    ("limit set", one::<Vec<Limit>>),
    ("ln", one::<Linked>),
    ("local down", one::<LocalDown>),
    ("local up", one::<LocalUp>),
    ("logs", lines::<LogLine>),
    ("logs --set-level", one::<Vec<LogFilter>>),
    ("ls", one::<Vec<File>>),
    ("master add", one::<MasterAdded>),
    ("master ls", one::<Vec<Master>>),
    ("master remove", one::<MasterRemoved>),
    ("mirror promote", one::<MirrorPromoted>),
    ("mirror run", lines::<MirrorPass>),
    ("mirror status", one::<MirrorStatus>),
    ("mirror stranded", one::<MirrorStranded>),
    ("mirror verify", one::<MirrorVerified>),
    ("mkdir", one::<Created>),
    ("mv", one::<Moved>),
    ("node drain", one::<NodeChange>),
    ("node ls", one::<Vec<Node>>),
    ("node maintenance", one::<Maintenance>),
    ("node ok-to-stop", one::<StopVerdict>),
    ("node remove", one::<NodeChange>),
    ("node undrain", one::<NodeChange>),
    ("put", one::<Copied>),
    ("put --archive", one::<Transferred>),
    ("put --dry-run", lines::<PlannedChange>),
    ("pwd", one::<Directory>),
    ("quota ls", one::<Vec<Usage>>),
    ("quota rm", one::<Directory>),
    ("quota set", one::<Usage>),
    ("rm", one::<Removed>),
    ("set", one::<Changed>),
    ("snapshot create", one::<SnapshotName>),
    ("snapshot diff", one::<Vec<Difference>>),
    ("snapshot lock", one::<SnapshotName>),
    ("snapshot ls", one::<Vec<Snapshot>>),
    ("snapshot restore", one::<Restored>),
    ("snapshot rm", one::<SnapshotName>),
    ("snapshot schedule", one::<Schedule>),
    ("stat", one::<Vec<Stat>>),
    ("status", one::<Status>),
    ("sync", one::<Synced>),
    ("tier add", one::<TierChange>),
    ("tier adopt", one::<TierChange>),
    ("tier backup", one::<TierChange>),
    ("tier ls", one::<Vec<Tier>>),
    ("tier rm", one::<TierChange>),
    ("top", one::<Top>),
    ("trash empty", one::<Purged>),
    ("trash ls", one::<Vec<TrashEntry>>),
    ("trash restore", one::<Restored>),
    ("tree", one::<Tree>),
    ("user add", one::<AddedUser>),
    ("user ls", one::<Vec<Person>>),
    ("user rm", one::<RemovedUser>),
    ("versions cat", |_| Printed::Contents),
    ("versions ls", one::<Vec<Version>>),
    ("versions restore", one::<RestoredVersion>),
    ("warm", one::<Warmed>),
    ("watch", lines::<WatchedChange>),
];

/// What a command writes to standard output with `--json`.
#[derive(Serialize)]
#[serde(tag = "format", content = "schema", rename_all = "snake_case")]
enum Printed {
    /// One value.
    Value(Schema),
    /// One value on each line.
    Lines(Schema),
    /// The bytes of a file.
    Contents,
}

fn one<T: JsonSchema>(generator: &mut SchemaGenerator) -> Printed {
    Printed::Value(generator.subschema_for::<T>())
}

fn lines<T: JsonSchema>(generator: &mut SchemaGenerator) -> Printed {
    Printed::Lines(generator.subschema_for::<T>())
}

/// The output of every command, and the JSON Schema of each type that they refer to.
#[derive(Serialize)]
pub struct Catalog {
    commands: BTreeMap<&'static str, Printed>,
    #[serde(rename = "$defs")]
    types: Map<String, Value>,
}

impl Catalog {
    pub fn generate() -> Self {
        let mut generator = SchemaSettings::draft2020_12().for_serialize().into_generator();
        let commands = COMMANDS.iter().map(|(name, describe)| (*name, describe(&mut generator))).collect();
        Self { commands, types: generator.take_definitions(true) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;
    use std::collections::BTreeSet;

    /// The visible commands below `parent` that run without a further subcommand.
    fn runnable(parent: &clap::Command) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
            let name = command.get_name();
            if !command.is_subcommand_required_set() {
                names.insert(name.to_owned());
            }
            names.extend(runnable(command).iter().map(|below| format!("{name} {below}")));
        }
        names
    }

    #[test]
    fn every_command_has_an_entry() {
        let names = Catalog::generate().commands.into_keys();
        let listed: BTreeSet<_> = names.filter(|name| !name.contains("--")).map(str::to_owned).collect();
        assert_eq!(listed, runnable(&crate::commands::Cli::command()));
    }
}
