//! `dfs chmod`: changes permissions, with the octal and symbolic modes of POSIX.

use super::attributes::Targets;
use crate::Result;
use crate::context::Context;
use crate::file_access::{Last, Remote};
use dfs_client::v1::{Attr, Kind, SetAttr};

const OPERATORS: [char; 3] = ['+', '-', '='];

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Octal, as 640, or symbolic, as u+x,go-w
    #[arg(allow_hyphen_values = true, value_parser = parse_mode)]
    mode: String,
    #[command(flatten)]
    targets: Targets,
}

fn parse_mode(text: &str) -> Result<String, &'static str> {
    apply(text, 0, false, 0).map(|_| text.to_owned()).ok_or("expected a mode such as 640 or u+x,go-w")
}

/// The new mode. None: the text is invalid.
fn apply(text: &str, mut mode: u32, is_dir: bool, umask: u32) -> Option<u32> {
    // As in GNU chmod, a directory loses its set-id bits only if that is explicit.
    let kept = if is_dir { 0o6000 } else { 0 };
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        let octal = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777)?;
        return Some(if text.len() < 5 { octal | (mode & kept) } else { octal });
    }

    for clause in text.split(',') {
        let mut parts = clause.split(OPERATORS);
        let users = bits(parts.next()?, &[('u', 0o4700), ('g', 0o2070), ('o', 0o1007), ('a', 0o7777)])?;
        let (cleared, affected) = if users == 0 { (0o7777, !umask) } else { (users, users) };
        clause.find(OPERATORS)?;

        for (operator, letters) in clause.matches(OPERATORS).zip(parts) {
            let searchable = if is_dir || mode & 0o111 != 0 { 0o111 } else { 0 };
            let named = match letters {
                "u" => (mode >> 6 & 7) * 0o111,
                "g" => (mode >> 3 & 7) * 0o111,
                "o" => (mode & 7) * 0o111,
                _ => bits(
                    letters,
                    &[
                        ('r', 0o444),
                        ('w', 0o222),
                        ('x', 0o111),
                        ('X', searchable),
                        ('s', 0o6000),
                        ('t', 0o1000),
                    ],
                )?,
            } & affected;

            mode = match operator {
                "+" => mode | named,
                "-" => mode & !named,
                _ => mode & (!cleared | kept) | named,
            };
        }
    }

    Some(mode)
}

fn bits(letters: &str, meanings: &[(char, u32)]) -> Option<u32> {
    letters
        .chars()
        .try_fold(0, |all, letter| Some(all | meanings.iter().find(|(known, _)| *known == letter)?.1))
}

pub async fn run(context: &Context, remote: &Remote, args: Args) -> Result {
    let change = |attr: &Attr| {
        let mode = apply(&args.mode, attr.mode, attr.kind() == Kind::Dir, remote.umask);
        (attr.kind() != Kind::Symlink).then(|| SetAttr { mode, ..SetAttr::default() })
    };
    args.targets.change(context, remote, Last::Follow, change).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn modes_mean_what_they_mean_to_chmod() {
        let dir = tempfile::tempdir().unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        for (path, before) in [(dir.path(), 0o2750), (file.path(), 0o4761), (file.path(), 0o644)] {
            for text in [
                "640", "00755", "u+x,go-w", "+w", "=r", "a+X", "g=u", "o=", "u=rw+x-w", "g-s", "+t", "ug+s",
                "a=rwx",
            ] {
                fs::set_permissions(path, Permissions::from_mode(before)).unwrap();
                assert!(
                    std::process::Command::new("sh")
                        .args(["-c", "umask 022; chmod -- $0 \"$1\"", text])
                        .arg(path)
                        .status()
                        .unwrap()
                        .success()
                );

                assert_eq!(
                    apply(text, before, path.is_dir(), 0o022),
                    Some(path.metadata().unwrap().permissions().mode() & 0o7777),
                    "{text} on {before:o}"
                );
            }
        }

        for text in ["", "8", "17777", "u", "u+q", "z+x", "u+x,"] {
            assert!(parse_mode(text).is_err(), "{text}");
        }
    }
}
