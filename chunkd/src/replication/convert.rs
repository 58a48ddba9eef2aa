//! Conversion at the leader's command: builds the fragments or the objects of a new chunk from pieces of
//! others.

use super::copy::{Copier, Throttle};
use super::forward::Forwarder;
use super::rewrite::{self, Readers};
use crate::forms::{codec, joined, padded};
use bytes::Bytes;
use dfs_chunkfile::format::digest;
use dfs_env::clock::with_processor_time;
use dfs_proto::checksum::unit_checksums;
use dfs_proto::limits::RECORD_MAX;
use dfs_proto::v1::{
    AppendRequest, EncodeOrder, ErrorCode, GatherOrder, GatherPiece, OrderDone, UploadOrder,
};
use dfs_proto::{ByteOffset, ChunkId, Epoch, FsError, FsResult, PROTOCOL_VERSION};

/// Random access to the bytes of the new chunk.
struct Contents<'o> {
    copier: &'o Copier,
    order: &'o GatherOrder,
    /// The pieces, merged where they are adjacent in their source, each with its offset in the new chunk.
    runs: Vec<(u64, GatherPiece)>,
    readers: Readers,
    throttle: Throttle,
}

impl<'o> Contents<'o> {
    fn new(copier: &'o Copier, order: &'o GatherOrder) -> Self {
        let mut runs = Vec::<(u64, GatherPiece)>::new();
        let mut start = 0;
        for piece in &order.pieces {
            match runs.last_mut() {
                Some((_, last))
                    if (last.source, last.offset + last.length) == (piece.source, piece.offset) =>
                {
                    last.length += piece.length;
                }
                _ => runs.push((start, *piece)),
            }
            start += piece.length;
        }

        Self { copier, order, runs, readers: Readers::default(), throttle: Throttle::default() }
    }

    /// Up to a record's length, with zeros beyond the end, within the bandwidth limit.
    async fn read(&mut self, offset: u64, length: u64) -> FsResult<Bytes> {
        self.throttle.pass(length, self.order.bytes_per_second).await;
        let end = offset + length;
        let mut parts = Vec::new();
        let overlapping = self.runs.partition_point(|(start, run)| start + run.length <= offset)
            ..self.runs.partition_point(|(start, _)| *start < end);
        for (start, run) in &self.runs[overlapping] {
            let from = offset.max(*start);
            let to = end.min(start + run.length);
            let source = &self.order.sources[run.source as usize];
            parts.push(
                self.copier
                    .read_source(source, &mut self.readers, run.offset + (from - start), (to - from) as usize)
                    .await?,
            );
        }

        Ok(padded(joined(parts), length as usize))
    }
}

impl Copier {
    /// Returns the checksums of the fragments that passed the decode. The leader compares them with what the
    /// holders read back.
    pub async fn encode(&self, order: EncodeOrder) -> FsResult<OrderDone> {
        let gather = order.contents.unwrap_or_default();
        let form = order.form.unwrap_or_default();
        let is_valid_code = form.is_coded() && form.is_valid();
        if !is_valid_code || order.targets.len() != form.width() {
            return Err(FsError::new(
                ErrorCode::ErrorInvalid,
                format!("chunk {}: an invalid erasure code", gather.chunk),
            ));
        }

        let encode = async {
            // Streams of its own, so that clients' appends do not queue behind it.
            let mut contents = Contents::new(self, &gather);
            let holders = Forwarder::new(self.env.clone());
            let capacity = form.fragment_len(gather.length);

            let mut fragments = vec![0; form.width()];
            for offset in (0..capacity).step_by(RECORD_MAX) {
                let length = (capacity - offset).min(RECORD_MAX as u64);
                let mut data = Vec::new();
                let mut replies = Vec::new();
                for index in 0..u64::from(form.data) {
                    data.push(contents.read(index * capacity + offset, length).await?);
                }

                let (ranges, time) =
                    self.env.blocking(move || Ok(with_processor_time(|| codec::encode(form, data)))).await?;
                self.store.0.counters.encode_micros.add(time.as_micros() as u64);

                for (index, payload) in ranges?.into_iter().enumerate() {
                    let target = &order.targets[index];
                    let checksums = unit_checksums(&payload);
                    fragments[index] =
                        digest(fragments[index], ByteOffset(offset), length as u32, &checksums);

                    let chunk = ChunkId(gather.chunk).fragment(index).get();
                    let epoch = Epoch::FIRST.get();
                    let token = target.token.clone();
                    let request = AppendRequest {
                        node: target.node,
                        version: PROTOCOL_VERSION,
                        chunk,
                        epoch,
                        offset,
                        checksums,
                        payload,
                        token,
                        capacity,
                        class: gather.class,
                        ..AppendRequest::default()
                    };
                    replies.push(holders.forward(&target.address, request).await);
                }

                for reply in replies {
                    let reply = reply.await.map_err(|_| ErrorCode::ErrorUnavailable)??;
                    if let Some(failure) = reply.failure {
                        return Err(FsError::from(failure).during(reply.failed_address));
                    }
                }
            }

            Ok(OrderDone { length: capacity, fragments, ..OrderDone::default() })
        };
        rewrite::run_validated(&gather, encode).await
    }

    /// Returns when every object has been read back.
    pub async fn upload(&self, order: UploadOrder) -> FsResult<OrderDone> {
        let gather = order.contents.unwrap_or_default();
        let tier = self.forms.tiers.get(order.tier)?;
        let bucket = tier.bucket.clone()?;
        let objects = tier.objects(order.owner, gather.chunk, gather.length);
        let upload = async {
            let mut contents = Contents::new(self, &gather);
            let mut object = Vec::new();
            for offset in objects.blocks() {
                objects.encode(offset, &contents.read(offset, objects.block_len(offset)).await?, &mut object);
                if objects.ends_object(offset) {
                    bucket.put_verified(&objects.name(offset), std::mem::take(&mut object).into()).await?;
                }
            }
            Ok(OrderDone { length: gather.length, ..OrderDone::default() })
        };
        rewrite::run_validated(&gather, upload).await
    }
}
