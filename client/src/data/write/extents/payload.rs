//! The bytes of a write on their way into the buffer. A large write is copied before the write path's lock is
//! taken, so that writers of different files copy in parallel. No I/O.

use bytes::BytesMut;
use dfs_env::allocator::bulk_buffer;
use dfs_proto::limits::RECORD_MAX;

/// A shorter write is copied faster than the lock is taken twice.
pub const LARGE: usize = 128 << 10;

pub enum Payload<'a> {
    Borrowed(&'a [u8]),
    /// Consecutive parts, none empty or longer than a record.
    Copied(Vec<BytesMut>),
}

/// What precedes a write in the buffer.
#[derive(Default)]
pub struct Preceding {
    /// The length of the piece that ends where the write begins.
    pub len: usize,
    /// That piece's unused memory. It can be joined to the piece again without a copy.
    pub spare: BytesMut,
}

impl<'a, T: AsRef<[u8]> + ?Sized> From<&'a T> for Payload<'a> {
    fn from(data: &'a T) -> Self {
        Self::Borrowed(data.as_ref())
    }
}

impl Payload<'_> {
    pub fn copy(data: &[u8], Preceding { len, mut spare }: Preceding) -> Self {
        let room = spare.capacity().min(RECORD_MAX - len);
        let (first, rest) = data.split_at(room.min(data.len()));
        spare.extend_from_slice(first);

        // A stream that has filled one record will most likely fill the next.
        let is_stream = len + first.len() == RECORD_MAX;
        let further = rest.chunks(RECORD_MAX).map(|bytes| {
            let mut part = bulk_buffer(if is_stream { RECORD_MAX } else { bytes.len() });
            part.extend_from_slice(bytes);
            part
        });
        Self::Copied(std::iter::once(spare).chain(further).filter(|part| !part.is_empty()).collect())
    }

    pub fn size(&self) -> u64 {
        match self {
            Self::Borrowed(data) => data.len() as u64,
            Self::Copied(parts) => parts.iter().map(|part| part.len() as u64).sum(),
        }
    }
}
