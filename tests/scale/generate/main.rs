//! `dfs-generate` adds many files to the backup of an empty cluster, for `scripts/bench --scale`.
//!
//! The state machine makes the directories, the chunks, and one file for each batch, which is then split.
//! Each file has one slice of zeroes, in a real chunk on one daemon.
//!
//! Each directory has 250 files, with random times, one of 50 owners, and 128 bytes to 16 KiB. A restored
//! store is fully compacted and its directories' inodes are adjacent, so it needs less space and fewer reads
//! than one that has grown over years.

mod chunks;
mod machine;
mod names;
mod rows;
mod split;

use chunks::Chunks;
use dfs_proto::InodeNo;
use dfs_proto::v1::{Commit, Create, Kind, Timestamp, mutation};
use machine::Machine;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rows::Rows;
use split::Part;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::path::Path;
use std::process::ExitCode;

const USAGE: &str = "usage: dfs-generate BACKUP CHUNKD_DATA OUT FILES FILES_IN_LARGE_DIRECTORY";

const FILES_PER_DIRECTORY: u64 = 250;
const DIRECTORIES_PER_PROJECT: u64 = 100;
const FILES_PER_BATCH: u64 = 250;
const SAMPLED_NAMES: usize = 10;
/// File sizes are spread evenly over these powers of two.
const SIZE_BITS: Range<u32> = 7..14;
/// From 2020 to 2025.
const MODIFIED_S: Range<i64> = 1_577_836_800..1_767_225_600;
const USERS: Range<u32> = 1000..1050;
/// About so many directories have their sample of names in `OUT/samples`.
const SAMPLED_DIRECTORIES: usize = 40_000;

struct Directory {
    ino: u64,
    path: String,
    owner: u32,
}

struct Generator {
    machine: Machine,
    chunks: Chunks,
    random: SmallRng,
}

fn create(parent: &Directory, name: &str, kind: Kind, mode: u32) -> mutation::Op {
    let name = name.to_owned().into();
    mutation::Op::Create(Create {
        parent: parent.ino,
        name,
        kind: kind.into(),
        mode,
        exclusive: true,
        ..Create::default()
    })
}

impl Generator {
    fn mkdir(&mut self, parent: &Directory, name: &str, owner: u32) -> io::Result<Directory> {
        let ino = self.machine.cluster()?.next_ino;
        self.machine.mutate(owner, vec![create(parent, name, Kind::Dir, 0o777)])?;
        Ok(Directory { ino, path: format!("{}{name}/", parent.path), owner })
    }

    /// Creates the projects, and then their directories: inode numbers must ascend with the depth.
    fn make_tree(&mut self, top: &Directory, count: u64) -> io::Result<Vec<Directory>> {
        let mut projects = Vec::new();
        for number in 0..count.div_ceil(DIRECTORIES_PER_PROJECT) {
            let name = names::directory(&mut self.random, number);
            let owner = self.random.random_range(USERS);
            projects.push(self.mkdir(top, &name, owner)?);
        }

        let mut leaves = Vec::new();
        for number in 0..count {
            let project = &projects[(number / DIRECTORIES_PER_PROJECT) as usize];
            let name = names::directory(&mut self.random, number % DIRECTORIES_PER_PROJECT);
            leaves.push(self.mkdir(project, &name, project.owner)?);
        }
        Ok(leaves)
    }

    /// Returns some of the names.
    fn fill(&mut self, directory: &Directory, files: u64) -> io::Result<Vec<String>> {
        let mut sample = Vec::new();
        for first in (0..files).step_by(FILES_PER_BATCH as usize) {
            let cluster = self.machine.cluster()?;
            let second = cluster.now.unwrap_or_default().seconds - 1;
            let numbers = first..files.min(first + FILES_PER_BATCH);
            let parts: Vec<Part> = numbers.map(|number| self.part(directory, number, second)).collect();
            let length: u64 = parts.iter().map(|part| part.length).sum();
            self.chunks.make_room(&mut self.machine, length)?;

            let slices = vec![self.chunks.append(length)];
            let commit = mutation::Op::Commit(Commit { ino: cluster.next_ino, slices, ..Commit::default() });
            let ops = vec![create(directory, "whole", Kind::File, 0o644), commit];
            let writes = self.machine.writes_of(directory.owner, ops)?;

            let hash_key = <[u8; 16]>::try_from(&cluster.hash_key[..]).map_err(io::Error::other)?;
            split::store(&mut self.machine.rows, writes, InodeNo(directory.ino), &hash_key, &parts)?;
            let step = parts.len().div_ceil(SAMPLED_NAMES);
            sample = parts.into_iter().step_by(step).map(|part| part.name).collect();
        }

        self.machine.rows.end_directory()?;
        Ok(sample)
    }

    /// A file that was copied in this second, with its time of modification.
    fn part(&mut self, directory: &Directory, number: u64, second: i64) -> Part {
        let random = &mut self.random;
        let least = 1_u64 << random.random_range(SIZE_BITS);
        let nanos: u32 = random.random_range(0..999_000_000);
        Part {
            name: names::file(random, directory.ino, number),
            length: random.random_range(least..2 * least),
            modified: Timestamp {
                seconds: random.random_range(MODIFIED_S),
                nanos: random.random_range(0..1_000_000_000),
            },
            created: Timestamp { seconds: second, nanos },
            changed: Timestamp { seconds: second, nanos: nanos + random.random_range(0..1_000_000_u32) },
        }
    }
}

fn generate(backup: &Path, chunkd: &Path, out: &Path, files: u64, in_large: u64) -> io::Result<()> {
    let mut machine = Machine::new(Rows::open(backup, out)?)?;
    let chunks = Chunks::new(&mut machine, chunkd)?;
    let mut generator = Generator { machine, chunks, random: SmallRng::seed_from_u64(1) };

    let root = Directory { ino: InodeNo::ROOT.get(), path: String::new(), owner: 0 };
    let top = generator.mkdir(&root, "projects", 0)?;
    let leaves = generator.make_tree(&top, files.div_ceil(FILES_PER_DIRECTORY))?;
    let large = generator.mkdir(&root, "large", 0)?;

    let mut samples = BufWriter::new(File::create(out.join("samples"))?);
    let mut left = files;
    for (number, leaf) in leaves.iter().enumerate() {
        let sample = generator.fill(leaf, left.min(FILES_PER_DIRECTORY))?;
        left = left.saturating_sub(FILES_PER_DIRECTORY);
        if number.is_multiple_of(leaves.len().div_ceil(SAMPLED_DIRECTORIES)) {
            writeln!(samples, "{}\t{}", leaf.path, sample.join("\t"))?;
        }
        if left.is_multiple_of(1_000_000) {
            eprintln!("dfs-generate: {} of {files} files", files - left);
        }
    }
    samples.flush()?;

    generator.fill(&large, in_large)?;
    generator.chunks.seal(&mut generator.machine)?;
    generator.machine.rows.finish()
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let counts: Vec<u64> = arguments.iter().skip(3).filter_map(|text| text.parse().ok()).collect();
    let ([backup, chunkd, out, _, _], &[files, in_large]) = (&arguments[..], &counts[..]) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };

    if let Err(error) = generate(Path::new(backup), Path::new(chunkd), Path::new(out), files, in_large) {
        eprintln!("dfs-generate: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
