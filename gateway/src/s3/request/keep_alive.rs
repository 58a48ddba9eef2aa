//! Calls that can take longer than a client waits for its first byte: copies, completions and batches of deletes.
//!
//! As with Amazon, such a call answers 200 before it is done, and sends white space until it has its document,
//! which may be an error. A call that ends within [`GRACE`] has an ordinary response.

use crate::s3::errors::Result;
use bytes::Bytes;
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt, Stream, StreamExt, stream};
use hyper::HeaderMap;
use s3s::{S3Error, S3Response, S3Result, dto, s3_error, xml};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// The longest silence. Clients take their timeouts in whole seconds.
const GRACE: Duration = Duration::from_millis(500);
const DECLARATION: &[u8] = br#"<?xml version="1.0" encoding="UTF-8"?>"#;

/// Lets a call answer early, once it has checked its request and knows its response's headers.
pub struct Promise(Option<oneshot::Sender<HeaderMap>>);

impl Promise {
    /// Only the first headers count.
    pub fn give(&mut self, headers: HeaderMap) {
        if let Some(sender) = self.0.take() {
            let _unless_answered = sender.send(headers);
        }
    }
}

/// An output whose document can follow its headers.
pub trait Output: Default + Send + 'static {
    fn document(self) -> Bytes;
}

fn serialize(document: &impl xml::Serialize) -> Bytes {
    let mut text = Vec::new();
    document.serialize(&mut xml::Serializer::new(&mut text)).expect("written to memory");
    text.into()
}

impl Output for dto::CompleteMultipartUploadOutput {
    fn document(self) -> Bytes {
        serialize(&self)
    }
}

impl Output for dto::DeleteObjectsOutput {
    fn document(self) -> Bytes {
        serialize(&self)
    }
}

impl Output for dto::CopyObjectOutput {
    fn document(self) -> Bytes {
        serialize(&self.copy_object_result.unwrap_or_default())
    }
}

impl Output for dto::UploadPartCopyOutput {
    fn document(self) -> Bytes {
        serialize(&self.copy_part_result.unwrap_or_default())
    }
}

/// The document of a call that is still running. It travels as an extension of the early response.
#[derive(Clone)]
pub struct Pending(Shared<BoxFuture<'static, Bytes>>);

impl Pending {
    /// The body's pieces. Nothing may precede the declaration, so the white space follows it.
    pub fn pieces(self, correct: impl Fn(Bytes) -> Bytes) -> impl Stream<Item = Bytes> {
        let rest = stream::unfold(Some((self.0, correct)), async |state| {
            let (mut document, correct) = state?;
            Some(match timeout(GRACE, &mut document).await {
                Ok(document) => (correct(document), None),
                Err(_) => (Bytes::from_static(b" "), Some((document, correct))),
            })
        });
        stream::iter([Bytes::from_static(DECLARATION)]).chain(rest)
    }
}

pub async fn run<T: Output, F>(call: impl FnOnce(Promise) -> F) -> S3Result<S3Response<T>>
where
    F: Future<Output = Result<S3Response<T>>> + Send + 'static,
{
    let (sender, promised) = oneshot::channel();
    let mut work = Box::pin(call(Promise(Some(sender))));
    let headers = tokio::select! {
        biased;
        done = &mut work => return Ok(done?),
        Ok(headers) = sleep(GRACE).then(|()| promised) => headers,
    };

    // As a task, it is not cancelled between two of its changes when the client disconnects.
    let task = tokio::spawn(work.map(|done| match done {
        Ok(response) => response.output.document(),
        Err(error) => serialize(&S3Error::from(error)),
    }));
    let document = task.map(|ended| ended.unwrap_or_else(|_| serialize(&s3_error!(InternalError))));

    let mut response = S3Response::with_headers(T::default(), headers);
    response.extensions.insert(Pending(document.boxed().shared()));
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;
    use crate::s3::errors::outcome;

    type Answer = Result<S3Response<dto::DeleteObjectsOutput>>;

    #[tokio::test]
    async fn a_slow_call_sends_its_headers_then_white_space_and_then_its_error() {
        let (end, ended) = oneshot::channel::<()>();
        let call = |mut promise: Promise| async move {
            promise.give(headers("x-amz-version-id: 1"));
            ended.await.unwrap();
            Answer::Err(s3_error!(InvalidPart).into())
        };
        let mut response = run(call).await.unwrap();
        assert_eq!(response.headers, headers("x-amz-version-id: 1"));

        let mut pieces = Box::pin(response.extensions.remove::<Pending>().unwrap().pieces(|xml| xml));
        assert_eq!(pieces.next().await.unwrap(), DECLARATION);
        assert_eq!(pieces.next().await.unwrap(), " ");

        end.send(()).unwrap();
        let rest = pieces.collect::<Vec<_>>().await.concat();
        assert!(rest.trim_ascii_start().starts_with(b"<Error><Code>InvalidPart</Code>"));
    }

    #[tokio::test]
    async fn a_quick_call_fails_with_its_status() {
        let call = |mut promise: Promise| async move {
            promise.give(HeaderMap::new());
            Answer::Err(s3_error!(InvalidPart).into())
        };
        assert_eq!(outcome(run(call).await), "InvalidPart");
    }
}
