use super::backup::{Encoder, SEGMENT, decode};
use super::{KeySource, WrappingKey};
use dfs_proto::v1::WrappedKey;
use proptest::prelude::*;
use std::io::{self, Read};

fn decoded(file: &[u8], key: &WrappingKey) -> io::Result<Vec<u8>> {
    let mut plaintext = Vec::new();
    decode(io::Cursor::new(file.to_vec()), std::slice::from_ref(key))?.read_to_end(&mut plaintext)?;
    Ok(plaintext)
}

proptest! {
    #[test]
    fn a_backup_round_trips_unless_it_is_changed_or_truncated(
        length in prop_oneof![0..3 * SEGMENT, Just(SEGMENT)],
        (split, damage) in any::<(usize, usize)>(),
    ) {
        let key = WrappingKey([1; 32]);
        let plaintext: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
        let (first, second) = plaintext.split_at(split % (length + 1));
        let mut encoder = Encoder::new(&key, [2; 32]);
        let mut file = [encoder.encode(first, false), encoder.encode(second, true)].concat();
        prop_assert_eq!(decoded(&file, &key).unwrap(), plaintext);
        prop_assert!(decoded(&file, &WrappingKey([3; 32])).is_err());
        let at = 8 + damage % (file.len() - 8);
        prop_assert!(decoded(&file[..at], &key).is_err() && decoded(&file[..file.len() - 16], &key).is_err());
        file[at] ^= 1;
        prop_assert!(decoded(&file, &key).is_err());
    }

    #[test]
    fn a_key_file_and_a_wrapped_key_round_trip(
        [key, secret, salt] in any::<[[u8; 32]; 3]>(),
        id in any::<u32>(),
    ) {
        let hex: String = key.iter().map(|byte| format!("{byte:02X}")).collect();
        let keys =
            WrappingKey::parse_all(format!("\u{feff}# new\r {hex}\r\n\n{}", "0".repeat(64)).as_bytes())
                .unwrap();
        prop_assert_eq!((keys.len(), keys[0].0), (2, key));
        let wrapped = WrappedKey { id, wrapped: keys[0].wrap_key(id, &secret, salt), created: None };
        prop_assert_eq!(keys[0].unwrap_key(&wrapped).unwrap(), &secret[..]);
        let renumbered = WrappedKey { id: !id, ..wrapped.clone() };
        prop_assert!(keys[1].unwrap_key(&wrapped).is_none() && keys[0].unwrap_key(&renumbered).is_none());
    }
}

#[tokio::test]
async fn a_key_command_gives_keys_or_one_line() {
    let load = async |command: &str| {
        KeySource::Command(command.to_owned()).load(&dfs_env::Env::real()).await.map(|keys| keys.len())
    };
    assert_eq!(load("printf %064d 7").await.unwrap(), 1);
    for (command, cause) in [
        ("true", "64 hex digits"),
        ("printf %063d 7", "64 hex digits"),
        ("printf g%063d 7", "64 hex digits"),
        ("printf %064d 7; echo one >&2; echo sealed >&2; exit 3", ": sealed (exit status: 3)"),
    ] {
        let line = load(command).await.unwrap_err().0;
        assert!(line.contains(cause) && !line.contains("000"), "{line}");
    }
}
