//! The Reed-Solomon code, on equally long, aligned ranges of a chunk's fragments.
//!
//! The library's decoder has a fixed cost of about 0.3 ms, and transforms all fragments. The code is linear,
//! so a missing fragment is a weighted sum of any K others. The weights come from one decode of unit vectors,
//! and the library's vector engine applies them.

use bytes::Bytes;
use dfs_proto::storage::ALIGNMENT;
use dfs_proto::v1::Form;
use lru::LruCache;
use parking_lot::Mutex;
use reed_solomon_simd::engine::{DefaultEngine, Engine, GfElement, tables, utils};
use reed_solomon_simd::{Error, ReedSolomonEncoder};
use std::io;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::LazyLock;

/// 32 field elements: their low bytes, then their high bytes.
type Block = [u8; BLOCK];
const BLOCK: usize = ALIGNMENT as usize;
/// The bytes of each fragment that are processed at once, so that they stay in the CPU's cache.
const STEP: usize = 8 << 10;

/// The logarithms of the weights; None for zero.
type Weights = Vec<Option<GfElement>>;
/// The code, the sources and the target.
type Pattern = (Form, Vec<usize>, usize);
static WEIGHTS: LazyLock<Mutex<LruCache<Pattern, Weights>>> =
    LazyLock::new(|| Mutex::new(LruCache::new(NonZeroUsize::new(4096).expect("not zero"))));

/// Appends the parity to the data, and checks that a decode from it gives the data back.
pub fn encode(form: Form, data: Vec<Bytes>) -> io::Result<Vec<Bytes>> {
    let length = data[0].len();
    let count = form.parity as usize;
    let mut parity: Vec<_> = (0..count).map(|_| Vec::with_capacity(length)).collect();
    let mut encoder = ReedSolomonEncoder::new(data.len(), count, STEP).map_err(io::Error::other)?;

    // The check decodes the first M fragments from the last K.
    let decoders = (0..count).map(|lost| Decoder::new(&(form, (count..form.width()).collect(), lost)));
    let mut decoders = decoders.collect::<io::Result<Vec<_>>>()?;
    let mut decoded = Vec::new();
    for step in steps(length) {
        let mut ranges: Vec<&[u8]> = data.iter().map(|range| &range[step.clone()]).collect();
        extend_parity(&mut encoder, &ranges, &mut parity).map_err(io::Error::other)?;
        ranges.extend(parity.iter().map(|range| &range[step.clone()]));

        for (decoder, original) in decoders.iter_mut().zip(&ranges) {
            decoded.clear();
            decoder.extend(&mut decoded, &ranges[count..]);
            if decoded != *original {
                return Err(io::Error::other(
                    "the parity does not decode to the data: check this machine's memory",
                ));
            }
        }
    }

    Ok(data.into_iter().chain(parity.into_iter().map(Bytes::from)).collect())
}

fn steps(length: usize) -> impl Iterator<Item = Range<usize>> {
    (0..length).step_by(STEP).map(move |at| at..length.min(at + STEP))
}

fn extend_parity(
    encoder: &mut ReedSolomonEncoder,
    data: &[&[u8]],
    parity: &mut [Vec<u8>],
) -> Result<(), Error> {
    encoder.reset(data.len(), parity.len(), data[0].len())?;
    data.iter().try_for_each(|range| encoder.add_original_shard(range))?;
    parity
        .iter_mut()
        .zip(encoder.encode()?.recovery_iter())
        .for_each(|(range, more)| range.extend_from_slice(more));
    Ok(())
}

/// A range of fragment `target`, from that range of K fragments, which come with their indices.
pub fn decode(form: Form, sources: &[(usize, Bytes)], target: usize) -> io::Result<Bytes> {
    let length = sources[0].1.len();
    assert!(
        length.is_multiple_of(BLOCK) && sources.iter().all(|(_, range)| range.len() == length),
        "equally long, aligned ranges"
    );
    let mut decoder = Decoder::new(&(form, sources.iter().map(|(index, _)| *index).collect(), target))?;
    let mut sum = Vec::with_capacity(length);
    for step in steps(length) {
        decoder.extend(&mut sum, &Vec::from_iter(sources.iter().map(|(_, range)| &range[step.clone()])));
    }
    Ok(sum.into())
}

struct Decoder {
    engine: DefaultEngine,
    weights: Weights,
    term: Vec<Block>,
}

impl Decoder {
    fn new(pattern: &Pattern) -> io::Result<Self> {
        let weights = WEIGHTS
            .lock()
            .try_get_or_insert(pattern.clone(), || weights(pattern))
            .map_err(io::Error::other)?
            .clone();
        Ok(Self { engine: DefaultEngine::new(), weights, term: Vec::new() })
    }

    /// Appends the weighted sum of one step of the sources.
    fn extend(&mut self, sum: &mut Vec<u8>, sources: &[&[u8]]) {
        let start = sum.len();
        sum.resize(start + sources[0].len(), 0);
        for (source, weight) in
            sources.iter().zip(&self.weights).filter_map(|(source, weight)| Some((source, (*weight)?)))
        {
            self.term.clear();
            self.term.extend_from_slice(source.as_chunks().0);
            self.engine.mul(&mut self.term, weight);
            utils::xor(sum[start..].as_chunks_mut().0, &self.term);
        }
    }
}

/// Decodes blocks in which source i has a one in element i. Element i of the target is then the weight of
/// source i.
fn weights((form, sources, target): &Pattern) -> Result<Weights, Error> {
    let field = tables::get_exp_log();
    let data = form.data as usize;
    let parity = form.parity as usize;
    let unit = |(element, index): (usize, &usize)| {
        let mut block: Block = [0; BLOCK];
        [block[element], block[element + BLOCK / 2]] = field.exp[0].to_le_bytes();
        (*index, block.to_vec())
    };

    let (originals, others): (Vec<_>, Vec<_>) =
        sources.iter().enumerate().map(unit).partition(|(index, _)| *index < data);
    let mut blocks = reed_solomon_simd::decode(
        data,
        parity,
        originals.clone(),
        others.into_iter().map(|(index, block)| (index - data, block)),
    )?;
    blocks.extend(originals);
    blocks.extend((data..).zip(reed_solomon_simd::encode(data, parity, blocks.values())?));

    let weight = |element: usize| {
        GfElement::from_le_bytes([blocks[target][element], blocks[target][element + BLOCK / 2]])
    };
    Ok((0..data).map(weight).map(|weight| (weight != 0).then(|| field.log[usize::from(weight)])).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::checksum::crc32c;
    use proptest::prelude::*;

    fn fragments(data: u32, parity: u32, blocks: usize) -> (Form, Vec<Bytes>) {
        let form = Form { data, parity, ..Form::default() };
        let range = |index: u32| {
            (0..blocks as u32 * 16)
                .flat_map(|at| ((index << 20) + at + 1).wrapping_mul(0x9e37_79b9).to_le_bytes())
                .collect()
        };
        (form, encode(form, (0..data).map(range).collect()).expect("it decodes"))
    }

    /// Stored fragments depend on these bytes: a release of the library that changes them must not be used.
    #[test]
    fn the_parity_of_every_code_is_pinned() {
        let line = |(data, parity)| {
            format!(
                "{data}+{parity} {:08x}\n",
                crc32c(&fragments(data, parity, 3).1[data as usize..].concat())
            )
        };
        let all: String =
            (2..=16).flat_map(|data| (1..=4).map(move |parity| (data, parity))).map(line).collect();
        let golden =
            std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/parity.txt"));
        assert_eq!(all, golden.expect("the golden file"));
    }

    proptest! {
        #[test]
        fn any_k_fragments_give_any_range_of_any_other(
            data in 2_u32..=16,
            parity in 1_u32..=4,
            blocks in 1_usize..400,
            skip: usize,
            order in Just(Vec::from_iter(0..20_usize)).prop_shuffle(),
        ) {
            let (form, all) = fragments(data, parity, blocks);
            let from = skip % blocks * BLOCK;
            let ranges: Vec<_> =
                order.into_iter().filter_map(|index| Some((index, all.get(index)?.slice(from..)))).collect();
            let (sources, lost) = ranges.split_at(data as usize);
            for (index, range) in lost {
                prop_assert!(decode(form, sources, *index)? == range);
            }
        }
    }
}
