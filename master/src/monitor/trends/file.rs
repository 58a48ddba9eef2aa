//! The codec of the trends' file: a magic with the version, the CRC-32C of the rest, and a `TrendsReply`.

use dfs_proto::checksum::crc32c;
use dfs_proto::v1::TrendsReply;
use prost::Message;

/// In the data directory. Another version must take another name, because an unreadable file is replaced.
pub const NAME: &str = "TRENDS";
const MAGIC: &[u8] = b"dfstrnd1";

pub fn encode(trends: &TrendsReply) -> Vec<u8> {
    let body = trends.encode_to_vec();
    [MAGIC, &crc32c(&body).to_le_bytes(), &body].concat()
}

/// None: it is damaged.
pub fn decode(bytes: &[u8]) -> Option<TrendsReply> {
    let (checksum, body) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
    TrendsReply::decode(body).ok().filter(|_| crc32c(body) == u32::from_le_bytes(*checksum))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::TrendSample;

    proptest::proptest! {
        #[test]
        fn trends_round_trip_and_damage_is_noticed(starts: Vec<u64>, flipped: proptest::sample::Index) {
            let mut trends = TrendsReply::default();
            for start_ms in starts {
                let mut sample = TrendSample::default();
                sample.start_ms = start_ms;
                trends.day.push(sample);
            }

            let mut bytes = encode(&trends);
            assert_eq!(decode(&bytes), Some(trends));
            *flipped.get_mut(&mut bytes) ^= 1;
            assert_eq!(decode(&bytes), None);
        }
    }
}
