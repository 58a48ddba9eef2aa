//! Bounds the chunks of an `aws-chunked` body, because `s3s` holds each one in memory.
//!
//! Clients use this encoding to sign a body, or to append its checksum, without reading it twice:
//!
//! ```text
//! HEX_SIZE[;chunk-signature=MAC] CRLF DATA CRLF     any number of chunks
//! 0[;chunk-signature=MAC] CRLF                      the last one
//! x-amz-checksum-crc32:SUM CRLF CRLF                optional trailers
//! ```
//!
//! A signed chunk must pass unchanged, so one above the limit is refused. An unsigned one is split into the
//! pieces in which it arrives, because some clients send the whole object as one. The library verifies the
//! signatures, and notices a body that ends early.

use crate::http::{self, Request, text_header};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use std::{io, mem};

const SIGNED_CHUNK_MAX: usize = 8 << 20;
const LINE_MAX: usize = 1024;
const TRAILERS_MAX: usize = 4 * LINE_MAX;
const CRLF: &[u8] = b"\r\n";

#[derive(Debug, PartialEq, thiserror::Error)]
pub enum ChunkError {
    #[error("the aws-chunked encoding is malformed")]
    Malformed,
    #[error("a signed chunk may have at most 8 MiB")]
    TooLarge,
}

/// ```text
///  ┌──────────────────┐
///  ▼                  │
/// Size ──▶ Data ──▶ LineEnd
///  └── 0 ──▶ Trailers
/// ```
enum State {
    Size { line: Vec<u8> },
    Data { left: usize },
    LineEnd { expected: &'static [u8] },
    Trailers { allowed: usize },
}

pub struct Rechunker {
    state: State,
    is_signed: bool,
}

/// Passes an `aws-chunked` body through a [`Rechunker`], and leaves any other as it is.
pub fn bound(request: Request) -> Request {
    let payload_kind = text_header(request.headers(), "x-amz-content-sha256").unwrap_or_default();
    if !payload_kind.starts_with("STREAMING-") {
        return request;
    }

    let mut rechunker = Rechunker::new(!payload_kind.contains("UNSIGNED"));
    let convert = move |piece: Result<Bytes, _>| {
        let piece = piece.map_err(io::Error::other)?;
        let output = rechunker.feed(piece).map_err(io::Error::other)?;
        io::Result::Ok(stream::iter(output).map(Ok))
    };
    request.map(|body| http::stream(body.map(convert).try_flatten()))
}

impl Rechunker {
    pub fn new(is_signed: bool) -> Self {
        Self { state: State::Size { line: Vec::new() }, is_signed }
    }

    /// Takes the next piece, which may end anywhere, and returns what to pass on. It copies no data.
    pub fn feed(&mut self, mut input: Bytes) -> Result<Vec<Bytes>, ChunkError> {
        let mut output = Vec::new();
        while !input.is_empty() {
            self.advance(&mut input, &mut output)?;
        }
        Ok(output)
    }

    /// Consumes at least one byte.
    fn advance(&mut self, input: &mut Bytes, output: &mut Vec<Bytes>) -> Result<(), ChunkError> {
        match &mut self.state {
            State::Size { line } => {
                let end = input.iter().position(|byte| *byte == b'\n').map_or(input.len(), |at| at + 1);
                line.extend(input.split_to(end));
                if line.len() > LINE_MAX {
                    return Err(ChunkError::Malformed);
                }

                if line.ends_with(b"\n") {
                    let line = mem::take(line);
                    self.begin_chunk(line, output)?;
                }
            }
            State::Data { left } => {
                let data = input.split_to(input.len().min(*left));
                debug_assert!(!data.is_empty(), "an empty chunk would end the body");
                *left -= data.len();
                if *left == 0 {
                    self.state = State::LineEnd { expected: CRLF };
                }

                if self.is_signed {
                    output.push(data);
                } else {
                    output.extend([format!("{:x}\r\n", data.len()).into(), data, CRLF.into()]);
                }
            }
            State::LineEnd { expected } => {
                let byte = input.split_to(1);
                *expected = expected.strip_prefix(&byte[..]).ok_or(ChunkError::Malformed)?;
                if expected.is_empty() {
                    self.state = State::Size { line: Vec::new() };
                }

                if self.is_signed {
                    output.push(byte);
                }
            }
            State::Trailers { allowed } => {
                *allowed = allowed.checked_sub(input.len()).ok_or(ChunkError::Malformed)?;
                output.push(mem::take(input));
            }
        }
        Ok(())
    }

    fn begin_chunk(&mut self, line: Vec<u8>, output: &mut Vec<Bytes>) -> Result<(), ChunkError> {
        let size = parse_size(&line).ok_or(ChunkError::Malformed)?;
        if self.is_signed && size > SIGNED_CHUNK_MAX {
            return Err(ChunkError::TooLarge);
        }

        let is_last = size == 0;
        if self.is_signed || is_last {
            output.push(line.into());
        }
        self.state =
            if is_last { State::Trailers { allowed: TRAILERS_MAX } } else { State::Data { left: size } };
        Ok(())
    }
}

fn parse_size(line: &[u8]) -> Option<usize> {
    let digits = str::from_utf8(line).ok()?.split([';', '\r']).next()?;
    usize::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(pieces: &[&str], is_signed: bool) -> Result<String, ChunkError> {
        let mut rechunker = Rechunker::new(is_signed);
        let mut output = Vec::new();
        for piece in pieces {
            output.extend(rechunker.feed(Bytes::copy_from_slice(piece.as_bytes()))?);
        }
        Ok(String::from_utf8(output.concat()).unwrap())
    }

    #[test]
    fn a_signed_body_passes_unchanged_wherever_it_is_cut() {
        let body = "3;chunk-signature=a\r\n0\r\n\r\n0;chunk-signature=b\r\n\r\n";
        for at in 0..body.len() {
            assert_eq!(convert(&[&body[..at], &body[at..]], true).unwrap(), body);
        }
    }

    #[test]
    fn an_unsigned_chunk_is_split_as_it_arrives() {
        let output = convert(&["5\r\n", "ab", "cde\r", "\n0\r\nsum:1\r\n"], false).unwrap();
        assert_eq!(output, "2\r\nab\r\n3\r\ncde\r\n0\r\nsum:1\r\n");
    }

    #[test]
    fn only_signed_chunks_have_a_limit() {
        assert!(convert(&["800000;s\r\n"], true).is_ok());
        assert_eq!(convert(&["800001;s\r\n"], true), Err(ChunkError::TooLarge));
        assert!(convert(&["800001\r\n"], false).is_ok());
    }

    #[test]
    fn malformed_and_endless_framing_is_refused() {
        let long_line = "0".repeat(LINE_MAX + 1);
        let long_trailer = format!("0\r\n{}", "t".repeat(TRAILERS_MAX + 1));
        for body in ["x\r\n", "\r\n", "1\n", "1\r\nab", "10000000000000000\r\n", &long_line, &long_trailer] {
            assert_eq!(convert(&[body], false), Err(ChunkError::Malformed), "{body}");
        }
    }
}
