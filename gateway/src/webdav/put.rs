//! PUT. Its conditions and locks are checked before the body is read, which saves a useless transfer, and
//! again before the file is replaced, because a transfer can take any time.

use super::checksums::Checksums;
use super::{Share, properties, stored_response, times};
use crate::files::{self, Draft, found};
use crate::http::{self, Failure, Request, Response, text_header};
use crate::placement::Placement;
use dfs_client::v1::SetAttr;
use dfs_client::{ErrorCode, FsError, FsResult, Inode, InodeNo, Replacing};
use hyper::{HeaderMap, StatusCode, header};

const CONDITIONS: [&str; 4] = ["if", "if-match", "if-none-match", "if-unmodified-since"];

impl Share {
    pub(super) async fn put(&self, path: &[u8], request: Request) -> Result<Response, Failure> {
        let (head, body) = request.into_parts();
        if let Some(refusal) = self.find_objection(&head).await {
            return Ok(refusal);
        }

        let mut checksums = Checksums::of_request(&head.headers)?;
        let mtime = times::of_upload(&head.headers)?;
        let mut draft = Draft::new(&self.parent(path).await?).await?;
        draft.append_body(body, |piece| checksums.update(piece)).await?;
        checksums.verify()?;
        check_length(&head.headers, draft.size)?;
        draft.file.sync().await?;

        // Looked up before the check, so that `commit` notices any change since.
        let old = found(self.fs.inode(path).await)?;
        if let Some(refusal) = self.find_objection(&head).await {
            return Ok(refusal);
        }

        // The library takes a failed lookup for a missing file.
        let old = old.filter(|_| text_header(&head.headers, header::IF_NONE_MATCH) != Some("*"));
        let is_conditional = CONDITIONS.into_iter().any(|name| head.headers.contains_key(name));
        let committed = self.commit(path, &draft, old.as_ref(), is_conditional).await;
        let mut stored = committed.map_err(|error| translate_commit_error(error, is_conditional))?;
        self.own_files.add(&stored);

        let mut response = stored_response(old.is_some());
        if mtime.is_some() && files::owns(&self.fs, &stored) {
            stored.set(SetAttr { mtime, ..SetAttr::default() }).await?;
            stored = self.fs.inode_by_number(InodeNo(stored.attr().ino)).await?;
            http::set(response.headers_mut(), "x-oc-mtime", "accepted");
        }

        let etag = self.tenant.attributes.etag(&stored).await?;
        http::set(response.headers_mut(), header::ETAG, &format!("\"{etag}\""));
        Ok(response)
    }

    async fn replace_unchanged(&self, path: &[u8], draft: &Draft, old: &Inode) -> FsResult<()> {
        old.check_writable().await?;
        draft.file.inode().await?.take_over_from(old).await?;

        let (dir, name) = files::split(path);
        let mut placement = Placement::new(draft);
        let placed = placement.place(&self.fs.inode(dir).await?, name, Replacing::Unchanged(old)).await;
        placement.finish().await;

        placed?;
        draft.file.keep_version().await
    }

    /// `old` is the file for which the conditions held.
    async fn commit(
        &self,
        path: &[u8],
        draft: &Draft,
        old: Option<&Inode>,
        is_conditional: bool,
    ) -> FsResult<Inode> {
        if let Some(old) = old {
            // A new inode would escape the lock.
            if self.tenant.locks.holds(old) {
                let file = old.edit().await?;
                file.overwrite_with(&draft.file).await?;
                return file.inode().await;
            }

            found(properties::copy(old, &draft.file).await)?;
        }

        match old {
            Some(old) if is_conditional => self.replace_unchanged(path, draft, old).await?,
            // Conditions that held for a missing file do not hold for one that has appeared since.
            _ => draft.file.publish(path, !is_conditional).await?,
        }
        draft.file.inode().await
    }
}

/// macOS announces the length of a chunked body.
fn check_length(headers: &HeaderMap, received: u64) -> Result<(), Failure> {
    match text_header(headers, "x-expected-entity-length") {
        Some(announced) if announced.parse() != Ok(received) => Err(Failure::UploadInterrupted(None)),
        _ => Ok(()),
    }
}

fn translate_commit_error(error: FsError, is_conditional: bool) -> Failure {
    match error.code {
        ErrorCode::ErrorIsDir => Failure::new(StatusCode::METHOD_NOT_ALLOWED, "This is a collection."),
        ErrorCode::ErrorExists
        | ErrorCode::ErrorConflict
        | ErrorCode::ErrorWouldBlock
        | ErrorCode::ErrorStale
            if is_conditional =>
        {
            Failure::new(StatusCode::PRECONDITION_FAILED, "Another request has changed the file.")
        }
        _ => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;

    #[test]
    fn an_announced_length_must_be_met() {
        let announced = headers("x-expected-entity-length: 3");
        assert_eq!([2, 3, 4].map(|size| check_length(&announced, size).is_ok()), [false, true, false]);
        assert!(check_length(&HeaderMap::new(), 2).is_ok());
    }

    #[test]
    fn only_a_lost_race_fails_the_condition() {
        for (code, is_conditional, status) in [
            (ErrorCode::ErrorExists, true, 412),
            (ErrorCode::ErrorExists, false, 409),
            (ErrorCode::ErrorIsDir, true, 405),
            (ErrorCode::ErrorQuota, true, 507),
        ] {
            assert_eq!(translate_commit_error(code.into(), is_conditional).status(), status);
        }
    }
}
