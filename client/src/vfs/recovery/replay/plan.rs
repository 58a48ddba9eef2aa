//! Decides what becomes of a journal's data. No I/O.
//!
//! A replay gives each change its original time, so a later ctime shows another client's change, also after
//! an interrupted replay.
//!
//! | other clients have | result |
//! |---|---|
//! | changed nothing | all of it is written, even if the file has some of it |
//! | changed only names, mode or owner | what extends the file is written |
//! | changed the content | appends move to the end; any other data that the file lacks is a conflict |
//!
//! Another client's identical append at the same offset can be mistaken for the journal's. A file that does
//! not get its data gets no new name either.

use crate::data::AttrSet;
use crate::data::write::outage::Pieces;
use crate::journal::record::{Attrs, Data, later};
use crate::vfs::recovery::plan::{Baseline, Conflict, UncertainCommit, contains, span, within};
use dfs_proto::v1::{Attr, Cred, Timestamp};

/// The latest ctime that the file can have from the journal's mount.
pub(super) fn recorded_at(data: &Data) -> Timestamp {
    later(data.ctime(), data.base.ctime.unwrap_or_default())
}

/// Whether nothing has changed the file since the data was recorded.
pub(super) fn is_untouched(data: &Data, now: &Attr) -> bool {
    now.nlink > 0 && now.ctime.unwrap_or_default().key() <= recorded_at(data).key()
}

/// Adapts data to a file that has changed. `stored`: what the file has in the data's ranges.
pub(super) fn merge(data: &Data, now: &Attr, stored: &Pieces, time: Timestamp) -> Result<Data, Conflict> {
    if now.nlink == 0 {
        return Err(Conflict::Removed);
    }

    let own_commit = UncertainCommit { mtime: Some(data.mtime), ..UncertainCommit::default() };
    let baseline = Baseline { attr: Some(data.base), uncertain: vec![own_commit], ..Baseline::default() };
    let pieces = data.to_pieces();
    let beyond_end = within(&pieces, &(now.size..u64::MAX));
    let has_own_content = baseline.has_own_mtime(now) && now.size >= data.base.size;

    let is_in_place = is_stored(&pieces, now.size, stored) && (beyond_end.is_empty() || has_own_content);
    let (missing, mtime) = if is_in_place {
        (beyond_end, data.mtime)
    } else {
        let appended = missing_appends(data, &pieces, stored).ok_or(Conflict::Changed)?;
        // Programs that compare times must notice the merged data.
        (moved_to(now.size, appended), later(time, now.ctime.unwrap_or_default()))
    };

    let mut attrs = None;
    if let Some(Attrs { set, cred, ctime }) = &data.attrs {
        let set = baseline.merge_attrs(AttrSet::of(set, *ctime).unwrap_or_default(), now)?;
        attrs = Some(Attrs { set: set.change(), cred: cred.clone(), ctime: later(*ctime, mtime) });
    }

    let became_privileged = now.is_privileged() && !data.base.is_privileged();
    Ok(Data {
        base: Attr { ino: data.base.ino, ..*now },
        pieces: missing.into_iter().map(Into::into).collect(),
        has_same_pieces: false,
        appended_from: data.appended_from.map(|from| if is_in_place { from } else { now.size }),
        mtime,
        attrs,
        kill_priv: if became_privileged { Some(Cred::nobody()) } else { data.kill_priv.clone() },
        commit_ends: Vec::new(),
        is_merged: true,
        ..data.clone()
    })
}

/// Whether the file has all of `pieces` before an offset.
fn is_stored(pieces: &Pieces, end: u64, stored: &Pieces) -> bool {
    within(pieces, &(0..end)).iter().all(|piece| contains(stored, piece))
}

/// The part of the data that no commit has stored. None: not all was appended, or the part is uncertain.
fn missing_appends(data: &Data, pieces: &Pieces, stored: &Pieces) -> Option<Pieces> {
    let start = pieces.first()?.0;
    let end = span(pieces.last()?).end;
    // A commit with later data may have stored this too, at another offset.
    if data.appended_from? > start || data.commit_ends.iter().any(|commit_end| *commit_end > end) {
        return None;
    }

    let applied = data.commit_ends.iter().copied().filter(|end| is_stored(pieces, *end, stored));
    Some(within(pieces, &(applied.max().unwrap_or(start)..end)))
}

fn moved_to(mut offset: u64, mut pieces: Pieces) -> Pieces {
    for piece in &mut pieces {
        piece.0 = offset;
        offset = span(piece).end;
    }
    pieces
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::SetAttr;

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    fn file(size: usize, mtime: i64, ctime: i64) -> Attr {
        let times = Attr { mtime: Some(at(mtime)), ctime: Some(at(ctime)), ..Attr::default() };
        Attr { nlink: 1, mode: 0o644, size: size as u64, ..times }
    }

    /// Written at time 2 to a file that had "old." at time 1.
    fn written(offset: u64, text: &'static str) -> Data {
        Data {
            base: file(4, 1, 1),
            pieces: vec![(offset, text.into()).into()],
            mtime: at(2),
            ..Data::default()
        }
    }

    fn appended(commit_ends: &[u64]) -> Data {
        Data { appended_from: Some(4), commit_ends: commit_ends.to_vec(), ..written(4, "one.two.") }
    }

    /// What is left to write to a file that another client has changed at time 5.
    fn missing(data: &Data, content: &'static str, mtime: i64) -> Result<Pieces, Conflict> {
        let merged = merge(data, &file(content.len(), mtime, 5), &vec![(0, content.into())], at(9))?;
        Ok(merged.to_pieces())
    }

    #[test]
    fn only_a_later_ctime_or_a_removal_counts_as_a_change() {
        let data = written(0, "new");
        assert!(is_untouched(&data, &file(4, 1, 1)) && is_untouched(&data, &file(4, 2, 2)));
        assert!(!is_untouched(&data, &file(4, 1, 3)));

        let removed = Attr { nlink: 0, ..file(4, 1, 1) };
        assert!(!is_untouched(&data, &removed));
        assert_eq!(merge(&data, &removed, &Vec::new(), at(9)), Err(Conflict::Removed));
    }

    #[test]
    fn no_byte_of_a_changed_file_is_overwritten_even_if_its_mtime_was_set_back() {
        for mtime in [1, 5] {
            assert_eq!(missing(&written(0, "new"), "OLD.", mtime), Err(Conflict::Changed));
            assert_eq!(missing(&written(0, "new"), "new.more", mtime), Ok(Vec::new()));
        }
    }

    #[test]
    fn a_file_is_extended_only_if_its_content_is_unchanged() {
        let data = written(4, "new");
        assert_eq!(missing(&data, "old.", 1), Ok(vec![(4, "new".into())]));
        assert_eq!(missing(&data, "old.n", 2), Ok(vec![(5, "ew".into())]));
        assert_eq!(missing(&data, "OLD.", 5), Err(Conflict::Changed));
        assert_eq!(missing(&data, "", 1), Err(Conflict::Changed));
    }

    #[test]
    fn an_append_lands_once_and_whole() {
        assert_eq!(missing(&appended(&[]), "old.other.", 5), Ok(vec![(10, "one.two.".into())]));
        assert_eq!(missing(&appended(&[8]), "old.other.", 5), Ok(vec![(10, "one.two.".into())]));
        assert_eq!(missing(&appended(&[8]), "old.one.three.", 5), Ok(vec![(14, "two.".into())]));
        assert_eq!(missing(&appended(&[8, 12]), "old.one.two.three.", 5), Ok(Vec::new()));
        assert_eq!(missing(&appended(&[18]), "old.other.one.two.", 5), Err(Conflict::Changed));
    }

    #[test]
    fn merged_data_is_recognised_after_an_interrupted_replay() {
        let merged = merge(&appended(&[]), &file(10, 5, 5), &Vec::new(), at(9)).expect("merged");
        assert!(is_untouched(&merged, &file(10, 5, 5)) && is_untouched(&merged, &file(18, 9, 9)));
    }

    #[test]
    fn another_clients_mode_stays() {
        let set = SetAttr { mode: Some(0o666), mtime: Some(at(0)), ..SetAttr::default() };
        let data =
            Data { attrs: Some(Attrs { set, cred: Cred::default(), ctime: at(3) }), ..written(4, "new") };
        let merged =
            merge(&data, &Attr { mode: 0o600, ..file(4, 1, 5) }, &Vec::new(), at(9)).expect("merged");
        assert_eq!(merged.attrs.map(|attrs| attrs.set), Some(SetAttr { mode: None, ..set }));
    }
}
