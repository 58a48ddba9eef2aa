//! Compiles the protocols with protox, so that no protoc is needed on the machine.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "types",
        "meta",
        "session",
        "chunk",
        "control",
        "disks",
        "maintenance",
        "raft",
        "rates",
        "admin",
        "access",
        "tree",
        "ledger",
        "quota",
        "trash",
        "versions",
        "time",
        "audit",
        "monitor",
        "storage",
        "space",
        "claims",
        "backups",
        "takeover",
        "dormant",
        "jobs",
        "overview",
        "object_lock",
        "changes",
        "mirror",
        "sharing",
        "trends",
    ]
    .map(|f| format!("proto/{f}.proto"));

    for file in &files {
        println!("cargo:rerun-if-changed={file}");
    }

    let descriptors = protox::compile(&files, ["proto"])?;
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".dfs.v1.Releases")
        .boxed(".dfs.v1.Failure.quota")
        .boxed(".dfs.v1.TreeChange.mirror")
        .boxed(".dfs.v1.TreeQuery.changes")
        .boxed(".dfs.v1.System.op.change_sharing")
        .skip_debug([".dfs.v1.DataKey", ".dfs.v1.BucketKeys"])
        .type_attribute(".dfs.v1.AccountUsage", "#[non_exhaustive]")
        .type_attribute(".dfs.v1.BackupKey", "#[derive(PartialOrd, Ord)]")
        .type_attribute(".dfs.v1.BackupsStatus", "#[non_exhaustive]")
        .type_attribute(".dfs.v1.Form", "#[derive(PartialOrd, Ord)]")
        .type_attribute(".dfs.v1.SpaceReport", "#[non_exhaustive]")
        .type_attribute(".dfs.v1.DrainProgress", "#[non_exhaustive]")
        .type_attribute(".dfs.v1.MaintenanceStatus", "#[non_exhaustive]")
        .type_attribute(".dfs.v1.OverviewReply", "#[non_exhaustive]")
        .type_attribute(".dfs.v1.Concern", "#[non_exhaustive]")
        .type_attribute(".dfs.v1.TrendSample", "#[non_exhaustive]")
        .type_attribute(".dfs.v1.TrendsReply", "#[non_exhaustive]")
        .compile_fds(descriptors)?;
    Ok(())
}
