//! `dfs access import`: gives this cluster the identities of an export. It checks all of them before it
//! changes any, and a repeat continues an interrupted run.

use super::import_plan::{self, Action, Mapping};
use crate::commands::admin_session::with_admin;
use crate::commands::credential_file::CredentialFile;
use crate::context::Context;
use crate::error::{About, CliError, print_error};
use crate::output::table;
use crate::{Result, format, json};
use dfs_client::v1::{ChangeIdentityRequest, Cred, IdentityRow, Kind};
use dfs_client::{Admin, FileSystem, InodeNo};
use dfs_proto::FeatureLevel;
use dfs_proto::access::{check_name, id_of_key};
use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const FILE_MAX: u64 = 64 << 20;

#[derive(clap::Args, Debug)]
pub struct Args {
    /// The output of `dfs access export`; -: standard input
    file: PathBuf,
    /// The local directory for the new credentials, NAME.credential
    #[arg(long, value_name = "DIR", default_value = "credentials")]
    out: PathBuf,
    /// The other cluster's directory FROM is TO here. It may be repeated
    #[arg(long, value_name = "FROM=TO", value_parser = Mapping::parse)]
    map: Vec<Mapping>,
    /// Leave these identities alone
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', value_parser = check_name)]
    skip: Vec<String>,
    /// Also add groups, change directories, and create identities that have ended here
    #[arg(long)]
    force: bool,
    /// Show what would be done
    #[arg(short = 'n', long)]
    dry_run: bool,
}

struct Step {
    rule: IdentityRow,
    /// This cluster's identities of that name.
    here: Vec<IdentityRow>,
    action: Action,
    file: CredentialFile,
}

fn read(path: &Path) -> Result<Vec<IdentityRow>> {
    let bad = |cause: &dyn std::fmt::Display| CliError::Usage(format!("{}: {cause}", path.display()));
    let source: Box<dyn Read> =
        if path == "-" { Box::new(io::stdin()) } else { Box::new(File::open(path).about(path.display())?) };

    let mut bytes = Vec::new();
    source.take(FILE_MAX + 1).read_to_end(&mut bytes).about(path.display())?;
    if bytes.len() as u64 > FILE_MAX {
        return Err(bad(&format!("it has more than {}", format::size(FILE_MAX))));
    }
    import_plan::parse(&bytes).map_err(|error| bad(&error))
}

pub async fn run(context: &Context, args: Args) -> Result {
    let mut rules = read(&args.file)?;
    rules.retain(|rule| !args.skip.contains(&rule.name));

    with_admin(context, async |fs, admin| {
        let steps = plan_all(&fs, &admin, rules, &args).await?;
        if !args.dry_run && steps.iter().any(|step| step.action == Action::Create) {
            DirBuilder::new().recursive(true).mode(0o700).create(&args.out).about(args.out.display())?;
        }

        let mut done = Vec::new();
        for step in &steps {
            let credential = if args.dry_run { Ok(None) } else { apply(&fs, &admin, step).await };
            match credential {
                Ok(credential) => {
                    done.push(json::Imported {
                        name: step.rule.name.clone(),
                        action: step.action.name(),
                        credential,
                    });
                }
                Err(error) => return print(context, &done).and(Err(error)),
            }
        }
        print(context, &done)
    })
    .await
}

/// Reports every obstacle, not only the first.
async fn plan_all(fs: &FileSystem, admin: &Admin, rules: Vec<IdentityRow>, args: &Args) -> Result<Vec<Step>> {
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for row in admin.identities().await.about("the identities")? {
        by_name.entry(row.name.clone()).or_default().push(row);
    }

    let count = rules.len();
    let mut steps = Vec::new();
    for rule in rules {
        let name = rule.name.clone();
        match plan(fs, rule, by_name.remove(&name).unwrap_or_default(), args).await {
            Ok(step) => steps.push(step),
            Err(error) => print_error(&format!("{name}: {}", error.line().unwrap_or_default())),
        }
    }

    if steps.len() < count {
        return Err(CliError::Failed("nothing was imported; --skip leaves identities out".to_owned()));
    }
    Ok(steps)
}

async fn plan(fs: &FileSystem, mut rule: IdentityRow, here: Vec<IdentityRow>, args: &Args) -> Result<Step> {
    let now_ms = fs.now().millis();
    if rule.is_active(now_ms) {
        rule.path = import_plan::map_path(&args.map, &rule.path).into();
        rule.root = root_at(fs, &rule.path).await?;
    }

    let action = import_plan::decide(&rule, &here, now_ms, args.force);
    let action = action.map_err(|conflict| CliError::Failed(conflict.to_string()))?;
    if action == Action::Change && fs.feature_level() < FeatureLevel::V8 {
        return Err(CliError::Failed("a change needs feature level 8: run `dfs cluster upgrade`".to_owned()));
    }

    let file = CredentialFile(args.out.join(format!("{}.credential", rule.name)));
    if action == Action::Create {
        file.check_vacant()?;
    }
    Ok(Step { rule, here, action, file })
}

/// It follows no symbolic link, with which a user could choose the root.
async fn root_at(fs: &FileSystem, path: &[u8]) -> Result<u64> {
    let attr = fs.stat(path).await.about("its directory")?;
    if attr.kind() != Kind::Dir || !InodeNo(attr.ino).is_live() {
        return Err(CliError::failed(format::name(path), "Not a directory"));
    }
    Ok(if InodeNo(attr.ino) == InodeNo::ROOT { 0 } else { attr.ino })
}

/// Returns the name of the credential file, if it has written one.
async fn apply(fs: &FileSystem, admin: &Admin, step: &Step) -> Result<Option<String>> {
    let Step { rule, here, action, file } = step;
    let name = &rule.name;
    let now_ms = fs.now().millis();

    match action {
        Action::Revoke => return admin.revoke_identity(name).await.about(name).map(|()| None),
        Action::Change => {
            let change = ChangeIdentityRequest {
                name: name.clone(),
                root: rule.root.max(InodeNo::ROOT.get()),
                path: rule.path.clone(),
                groups: rule.user.iter().flat_map(Cred::all_groups).collect(),
                ..ChangeIdentityRequest::default()
            };
            admin.change_identity(change).await.about(name)?;
        }
        Action::Create | Action::None => {}
    }

    // An interrupted run may have created the identity, and not written its credential.
    let resumed = file.resume()?;
    let holder = resumed.as_ref().and_then(|key| here.iter().find(|row| row.id == id_of_key(key.public())));
    let key = match (resumed, holder) {
        (Some(key), Some(row)) if row.is_active(now_ms) && rule.is_active(now_ms) => key,
        (Some(key), None) if *action == Action::Create => key,
        _ if *action == Action::Create => file.begin()?,
        _ => return Ok(None),
    };

    let lifetime_ms = if rule.expires_ms == 0 { 0 } else { rule.expires_ms.saturating_sub(now_ms).max(1) };
    let credential = admin.create_identity_with_key(rule.clone(), lifetime_ms, key).await.about(name)?;
    file.finish(&credential).map(Some)
}

fn print(context: &Context, done: &[json::Imported]) -> Result {
    if context.output.json {
        return context.output.value(&done);
    }

    let row = |one: &json::Imported| {
        let credential = one.credential.as_deref().unwrap_or_default();
        vec![one.name.clone(), one.action.to_owned(), format::field(credential.as_bytes())]
    };
    context.output.text(&table(&["NAME", "ACTION", "CREDENTIAL"], &done.iter().map(row).collect::<Vec<_>>()))
}
