//! The chunks of the generated files. Their payloads are holes, so 1 MiB takes one block of the disk.

use crate::machine::Machine;
use dfs_chunkfile::format::{self, FILE_HEADER, FileHeader, Record, RecordKind};
use dfs_master::state;
use dfs_proto::checksum::unit_checksums;
use dfs_proto::limits::RECORD_MAX;
use dfs_proto::v1::{self, ChunkState, mutation, system};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, Epoch, InodeNo};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub struct Chunks {
    data: PathBuf,
    open: ChunkState,
}

fn read(machine: &Machine, chunk: u64) -> io::Result<ChunkState> {
    let found = state::chunk_state(&machine.rows.resident, ChunkId(chunk))?;
    found.ok_or_else(|| io::Error::other(format!("chunk {chunk} is missing")))
}

fn allocate(machine: &mut Machine) -> io::Result<ChunkState> {
    let chunk = machine.cluster()?.next_chunk;
    let nodes = state::nodes(&machine.rows.resident)?.iter().map(|row| row.node).collect();
    let placements = vec![v1::Placement { nodes }];
    let op = v1::AllocChunks { count: 1, replicas: 1, placements, ..Default::default() };

    machine.mutate(0, vec![mutation::Op::AllocChunks(op)])?;
    read(machine, chunk)
}

impl Chunks {
    /// `data`: the directory of the cluster's only daemon.
    pub fn new(machine: &mut Machine, data: &Path) -> io::Result<Self> {
        Ok(Self { data: data.to_owned(), open: allocate(machine)? })
    }

    pub fn make_room(&mut self, machine: &mut Machine, bytes: u64) -> io::Result<()> {
        if self.open.committed + bytes > self.open.capacity {
            self.seal(machine)?;
            self.open = allocate(machine)?;
        }
        Ok(())
    }

    pub fn append(&mut self, length: u64) -> v1::CommitSlice {
        let ChunkState { chunk, epoch, committed: chunk_offset, .. } = self.open;
        self.open.committed += length;
        v1::CommitSlice {
            chunk,
            chunk_offset,
            length,
            epoch,
            record_end: self.open.committed,
            ..Default::default()
        }
    }

    pub fn seal(&self, machine: &mut Machine) -> io::Result<()> {
        let chunk = self.open.chunk;
        machine.system(system::Op::FenceChunk(v1::FenceChunk { chunk }))?;

        let ChunkState { epoch, committed: length, nodes, .. } = read(machine, chunk)?;
        machine.system(system::Op::SealedChunk(v1::SealedChunk { chunk, epoch, length, nodes }))?;
        self.write_replica(
            Epoch(epoch),
            machine.rows.cluster.as_bytes().try_into().map_err(io::Error::other)?,
        )
    }

    fn write_replica(&self, epoch: Epoch, cluster: [u8; 16]) -> io::Result<()> {
        let chunk = ChunkId(self.open.chunk);
        let file = File::create_new(dfs_chunkfile::path_in(&self.data, chunk))?;
        let header =
            FileHeader { chunk, epoch, capacity: ByteLen(self.open.capacity), cluster, sealed: true };
        file.write_all_at(&header.encode(), 0)?;

        let zeroes = vec![0; RECORD_MAX];
        let of_full_record = unit_checksums(&zeroes);
        let mut position = FILE_HEADER as u64;
        let mut index = Vec::new();
        let mut digest = 0;
        loop {
            let offset = ByteOffset(format::chunk_length(&index));
            let length = RECORD_MAX.min((self.open.committed - offset.get()) as usize);
            let record = Record {
                kind: if length == 0 { RecordKind::Seal } else { RecordKind::Data },
                chunk,
                epoch,
                position,
                offset,
                length: length as u32,
                synced: ByteOffset(0),
                ino: InodeNo(0),
                file_offset: ByteOffset(0),
                checksums: if length == RECORD_MAX {
                    of_full_record.clone()
                } else {
                    unit_checksums(&zeroes[..length])
                },
            };
            file.write_all_at(&record.encode(), position)?;
            position = record.end_position();
            if length == 0 {
                return file
                    .write_all_at(&format::encode_footer(chunk, epoch, position, &index, digest), position);
            }

            digest = format::digest(digest, offset, record.length, &record.checksums);
            index.push(record.entry());
        }
    }
}
