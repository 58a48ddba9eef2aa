//! Access tokens of version 4, which list the daemons that a new chunk was placed on.
//!
//! Clients before 0.3.0 do not name the daemon that an append is for, but they pass its token on unchanged.
//! The list is not signed: it guards against an outdated address, and grants nothing.

use bytes::Bytes;

const VERSION: u8 = 4;
const ID_BYTES: usize = size_of::<u64>();

/// The daemons that a token lists.
#[derive(Clone, Copy, Debug)]
pub struct Placement<'t>(&'t [[u8; ID_BYTES]]);

impl Placement<'_> {
    #[must_use]
    pub const fn replicas(self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn contains(self, node: u64) -> bool {
        self.0.contains(&node.to_le_bytes())
    }
}

/// A token that only these daemons accept for appends.
#[must_use]
pub fn wrap(token: Bytes, nodes: &[u64]) -> Bytes {
    let Ok(count @ 1..) = u8::try_from(nodes.len()) else { return token };
    let ids = nodes.iter().flat_map(|node| node.to_le_bytes());
    [VERSION, count].into_iter().chain(ids).chain(token).collect()
}

/// The inner token, and the daemons if it lists any.
#[must_use]
pub fn split(token: &[u8]) -> (&[u8], Option<Placement<'_>>) {
    let [VERSION, count, rest @ ..] = token else { return (token, None) };
    rest.split_at_checked(usize::from(*count) * ID_BYTES)
        .map_or((token, None), |(ids, inner)| (inner, Some(Placement(ids.as_chunks().0))))
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_token_round_trips_and_a_cut_list_is_none(nodes: [u64; 3], other: u64, inner: [u8; 32]) {
            let token = wrap(inner.to_vec().into(), &nodes);
            let (found, placement) = split(&token);
            let placement = placement.expect("a list");

            assert_eq!(found, &inner[..]);
            assert!(nodes.iter().all(|node| placement.contains(*node)));
            assert_eq!(placement.contains(other), nodes.contains(&other));
            assert!(split(&token[..3 * ID_BYTES]).1.is_none());
        }
    }
}
