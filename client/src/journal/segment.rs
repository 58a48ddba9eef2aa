//! The bytes of a segment: framing, checksums and encryption. No I/O.
//!
//! ```text
//!   segment   "DFSJ" | version | frame with the header | frame | frame …
//!   frame     length | CRC-32C of the length | CRC-32C of the payload | payload
//! ```
//!
//! The length has a checksum of its own, so that damage differs from a write that a kill has cut short.

use super::error::JournalError;
use super::record::{Batch, Header, KeySource, Owner, Record};
use dfs_proto::checksum::crc32c;
use dfs_proto::encryption::Cipher;
use prost::Message;

const MAGIC: &[u8; 4] = b"DFSJ";
const VERSION: u32 = 1;
const FRAME_HEAD: usize = 12;

/// The secrets that this client has, the preferred one first.
#[derive(Clone, Default)]
pub(crate) struct Secrets(pub Vec<(KeySource, Vec<u8>)>);

impl Secrets {
    pub(super) fn preferred(&self) -> Result<KeySource, JournalError> {
        self.0.first().map(|(source, _)| *source).ok_or(JournalError::NoKey)
    }
}

/// Writes and reads the frames of one segment.
pub(super) struct Codec(Option<Cipher>);

impl Codec {
    pub fn new(header: &Header, secrets: &Secrets) -> Result<Self, JournalError> {
        if header.key_source == KeySource::Plaintext as i32 {
            return Ok(Self(None));
        }

        let found = secrets.0.iter().find(|(source, _)| *source as i32 == header.key_source);
        let (_, secret) = found.ok_or(JournalError::OtherKey)?;
        Ok(Self(Some(Cipher::new(secret, "dfs journal 1", &header.salt))))
    }

    pub fn encrypts(&self) -> bool {
        self.0.is_some()
    }

    /// The frame for this offset of the segment. No offset may be used twice, because it is the nonce.
    pub fn encode(&self, batch: &Batch, offset: u64) -> Vec<u8> {
        let mut frame = Vec::with_capacity(FRAME_HEAD + batch.encoded_len());
        frame.resize(FRAME_HEAD, 0);
        match &self.0 {
            Some(cipher) => cipher.encrypt(nonce(offset), &[], &batch.encode_to_vec(), &mut frame),
            None => batch.encode(&mut frame).expect("a vector grows"),
        }

        fill_head(&mut frame);
        frame
    }

    /// None: the checksum was right, but this is no batch.
    fn decode(&self, payload: &[u8], offset: u64) -> Result<Option<Batch>, JournalError> {
        let Some(cipher) = &self.0 else { return Ok(Batch::decode(payload).ok()) };
        let mut plaintext = Vec::new();
        cipher.decrypt(nonce(offset), &[], payload, &mut plaintext).ok_or(JournalError::OtherKey)?;
        Ok(Batch::decode(&plaintext[..]).ok())
    }
}

fn nonce(offset: u64) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&offset.to_le_bytes());
    nonce
}

fn fill_head(frame: &mut [u8]) {
    let (head, payload) = frame.split_at_mut(FRAME_HEAD);
    let length = u32::try_from(payload.len()).expect("a frame is smaller than a journal").to_le_bytes();
    head[..4].copy_from_slice(&length);
    head[4..8].copy_from_slice(&crc32c(&length).to_le_bytes());
    head[8..].copy_from_slice(&crc32c(payload).to_le_bytes());
}

/// The bytes that a segment begins with.
pub(super) fn beginning(header: &Header) -> Vec<u8> {
    let mut frame = [vec![0; FRAME_HEAD], header.encode_to_vec()].concat();
    fill_head(&mut frame);
    [&MAGIC[..], &VERSION.to_le_bytes(), &frame].concat()
}

/// Why a segment has no further records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Complete,
    /// It ends within a frame. After a kill, the call that wrote the frame had not returned.
    Torn,
    Damaged,
}

#[derive(Debug, PartialEq)]
pub(super) struct Parsed {
    pub header: Option<Header>,
    pub records: Vec<Record>,
    pub end: End,
}

fn take<'b>(rest: &mut &'b [u8], length: usize) -> Result<&'b [u8], End> {
    rest.split_off(..length).ok_or(End::Torn)
}

fn take_number(rest: &mut &[u8]) -> Result<u32, End> {
    Ok(u32::from_le_bytes(take(rest, 4)?.try_into().expect("four bytes")))
}

fn take_frame<'b>(rest: &mut &'b [u8]) -> Result<&'b [u8], End> {
    if rest.is_empty() {
        return Err(End::Complete);
    }

    let length = take_number(rest)?;
    if take_number(rest)? != crc32c(&length.to_le_bytes()) {
        return Err(End::Damaged);
    }

    let checksum = take_number(rest)?;
    let payload = take(rest, length as usize)?;
    if crc32c(payload) == checksum { Ok(payload) } else { Err(End::Damaged) }
}

fn take_version(rest: &mut &[u8]) -> Result<u32, End> {
    if take(rest, MAGIC.len())? == MAGIC { take_number(rest) } else { Err(End::Damaged) }
}

/// The records up to the first one that is not intact.
pub(super) fn parse(bytes: &[u8], owner: &Owner, secrets: &Secrets) -> Result<Parsed, JournalError> {
    let mut rest = bytes;
    let header = match take_version(&mut rest) {
        Ok(VERSION) => take_frame(&mut rest).and_then(|frame| Header::decode(frame).or(Err(End::Damaged))),
        Ok(later) if later > VERSION => return Err(JournalError::LaterFormat(later)),
        Ok(_) => Err(End::Damaged),
        Err(end) => Err(end),
    };
    let header = match header {
        Ok(header) if header.owner == *owner => header,
        Ok(_) => return Err(JournalError::OtherOwner),
        Err(end) => return Ok(Parsed { header: None, records: Vec::new(), end }),
    };

    let codec = Codec::new(&header, secrets)?;
    let mut records = Vec::new();
    let end = loop {
        let offset = (bytes.len() - rest.len()) as u64;
        let payload = match take_frame(&mut rest) {
            Ok(payload) => payload,
            Err(end) => break end,
        };
        let Some(batch) = codec.decode(payload, offset)? else { break End::Damaged };
        records.extend(batch.records);
    };

    Ok(Parsed { header: Some(header), records, end })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::record::{Body, Data, EntryId};

    const TEXT: &[u8] = b"the content of a file";

    fn owner() -> Owner {
        Owner { cluster_id: "c".to_owned(), history: "h".to_owned(), identity: 7 }
    }

    fn secrets(secret: u8) -> Secrets {
        Secrets(vec![(KeySource::Cluster, vec![secret; 16])])
    }

    fn record(entry: u64) -> Record {
        let data = Data { pieces: vec![(0, TEXT.into()).into()], ..Data::default() };
        Record::of(EntryId(entry), Body::Data(Box::new(data)))
    }

    /// A segment with two frames, and where the second begins.
    fn segment(source: KeySource) -> (Vec<u8>, usize) {
        let header = Header { owner: owner(), root: 1, key_source: source.into(), salt: vec![1; 16] };
        let codec = Codec::new(&header, &secrets(1)).expect("a key");
        let mut bytes = beginning(&header);
        bytes.extend(codec.encode(&Batch { records: vec![record(1)] }, bytes.len() as u64));

        let second = bytes.len();
        bytes.extend(codec.encode(&Batch { records: vec![record(2)] }, second as u64));
        (bytes, second)
    }

    fn read(bytes: &[u8]) -> (Vec<Record>, End) {
        let parsed = parse(bytes, &owner(), &secrets(1)).expect("readable");
        (parsed.records, parsed.end)
    }

    #[test]
    fn a_cut_leaves_whole_records_and_is_no_damage() {
        let (bytes, second) = segment(KeySource::Plaintext);
        assert_eq!(read(&bytes), (vec![record(1), record(2)], End::Complete));
        for length in second + 1..bytes.len() {
            assert_eq!(read(&bytes[..length]), (vec![record(1)], End::Torn), "{length}");
        }
        for length in 0..second {
            let (records, end) = read(&bytes[..length]);
            assert!(records.is_empty() && end != End::Damaged, "{length}");
        }
    }

    #[test]
    fn every_changed_byte_is_noticed() {
        for source in [KeySource::Plaintext, KeySource::Cluster] {
            let (bytes, second) = segment(source);
            for at in 0..bytes.len() {
                let mut changed = bytes.clone();
                changed[at] ^= 0x10;

                match parse(&changed, &owner(), &secrets(1)) {
                    Ok(parsed) => {
                        assert_eq!(
                            (parsed.end, parsed.records.len()),
                            (End::Damaged, usize::from(at >= second))
                        );
                    }
                    Err(error) => assert!(matches!(error, JournalError::LaterFormat(_)) && at < 8, "{at}"),
                }
            }
        }
    }

    #[test]
    fn an_encrypted_segment_shows_nothing_without_its_key() {
        let (bytes, _) = segment(KeySource::Cluster);
        assert!(!bytes.windows(TEXT.len()).any(|window| window == TEXT));
        assert_eq!(read(&bytes).0, [record(1), record(2)]);
        for secrets in [secrets(2), Secrets::default()] {
            assert!(matches!(parse(&bytes, &owner(), &secrets), Err(JournalError::OtherKey)));
        }
    }

    #[test]
    fn no_other_identity_cluster_or_history_gets_the_records() {
        let (bytes, _) = segment(KeySource::Plaintext);
        for other in [
            Owner { identity: 8, ..owner() },
            Owner { cluster_id: "d".to_owned(), ..owner() },
            Owner { history: "i".to_owned(), ..owner() },
        ] {
            assert!(matches!(parse(&bytes, &other, &secrets(1)), Err(JournalError::OtherOwner)));
        }
    }
}
