//! What the driver stores in its directory (`docs/FORMATS.md`).
//!
//! The trash is off for `credentials` and `deleting`, because a restored mark would delete its volume.

use crate::error::{Result, refuse};
use crate::id::Id;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    Snapshot(Id),
    Volume(Id),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VolumeRecord {
    pub bytes: u64,
    pub parameters: BTreeMap<String, String>,
    pub source: Option<Source>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct SnapshotRecord {
    pub volume: Id,
    /// The volume's size at that time.
    pub bytes: u64,
}

pub fn encode(record: &impl Serialize) -> Result<String> {
    let mut json = serde_json::to_value(record)?;
    json["format"] = FORMAT.into();
    Ok(format!("{json}\n"))
}

pub fn decode<R: DeserializeOwned>(stored: &[u8]) -> Result<R> {
    let json: serde_json::Value = serde_json::from_slice(stored)?;
    if json["format"] != FORMAT {
        refuse!(FailedPrecondition, "a record has format {}, and this driver reads {FORMAT}", json["format"]);
    }
    Ok(serde_json::from_value(json)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn records_round_trip(bytes: u64, parameters: BTreeMap<String, String>, name: Option<String>) {
            let source = name.map(|name| Source::Volume(Id::of_name(&name)));
            let record = VolumeRecord { bytes, parameters, source };
            assert_eq!(decode::<VolumeRecord>(encode(&record)?.as_bytes())?, record);
        }
    }

    #[test]
    fn format_1_is_read_and_no_other() {
        let volume: VolumeRecord =
            decode(br#"{"format":1,"bytes":5,"parameters":{},"source":{"snapshot":"s"}}"#).unwrap();
        assert_eq!((volume.bytes, volume.source), (5, Some(Source::Snapshot(Id::of_name("s")))));

        let snapshot =
            |format| decode(format!(r#"{{"format":{format},"volume":"v","bytes":5}}"#).as_bytes()).ok();
        assert_eq!(
            [snapshot(1), snapshot(2)],
            [Some(SnapshotRecord { volume: Id::of_name("v"), bytes: 5 }), None]
        );
    }
}
