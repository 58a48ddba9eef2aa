//! Bounds the chunks of an `aws-chunked` body, because `s3s` holds each one in memory.
//!
//! A signed chunk above the limit is refused. An unsigned one is split, because some clients send the whole
//! object as one.

use crate::http::{self, Request, text_header};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use std::io;

const SIGNED_CHUNK_MAX: usize = 8 << 20;
const LINE_MAX: usize = 1024;
const CRLF: &[u8] = b"\r\n";

/// `Size(line) ──▶ Data(left) ──▶ End(left) ──▶ Size(line)`, until a size of 0 begins the trailers.
enum State {
    Size(Vec<u8>),
    Data(usize),
    End(usize),
    Trailers(usize),
}

pub fn bounded(request: Request) -> Request {
    let Some(kind) =
        text_header(request.headers(), "x-amz-content-sha256").filter(|kind| kind.starts_with("STREAMING-"))
    else {
        return request;
    };
    let is_signed = !kind.contains("UNSIGNED");
    let mut state = State::Size(Vec::new());
    let convert = move |piece: Result<Bytes, _>| {
        io::Result::Ok(stream::iter(state.feed(piece.map_err(io::Error::other)?, is_signed)?).map(Ok))
    };
    request.map(|body| http::stream(body.map(convert).try_flatten()))
}

impl State {
    fn feed(&mut self, mut input: Bytes, is_signed: bool) -> io::Result<Vec<Bytes>> {
        let mut output = Vec::new();
        let malformed = || io::Error::other("the aws-chunked encoding is malformed");
        while !input.is_empty() {
            *self = match self {
                Self::Size(line) => {
                    line.extend(input.split_to(
                        input.iter().position(|byte| *byte == b'\n').map_or(input.len(), |at| at + 1),
                    ));

                    if line.len() > LINE_MAX {
                        return Err(malformed());
                    } else if !line.ends_with(b"\n") {
                        break;
                    }

                    let digits = str::from_utf8(line).ok().and_then(|line| line.split([';', '\r']).next());
                    let size = digits
                        .and_then(|digits| usize::from_str_radix(digits, 16).ok())
                        .ok_or_else(malformed)?;
                    if is_signed && size > SIGNED_CHUNK_MAX {
                        return Err(io::Error::other("a signed chunk may have at most 8 MiB"));
                    }

                    output.extend((is_signed || size == 0).then(|| std::mem::take(line).into()));
                    if size == 0 { Self::Trailers(4 * LINE_MAX) } else { Self::Data(size) }
                }
                Self::Data(left) => {
                    let data = input.split_to(input.len().min(*left));
                    let left = *left - data.len();
                    output.extend(if is_signed {
                        vec![data]
                    } else {
                        vec![format!("{:x}\r\n", data.len()).into(), data, CRLF.into()]
                    });
                    if left == 0 { Self::End(CRLF.len()) } else { Self::Data(left) }
                }
                Self::End(left) if input[0] == CRLF[CRLF.len() - *left] => {
                    output.extend(Some(input.split_to(1)).filter(|_| is_signed));
                    if *left == 1 { Self::Size(Vec::new()) } else { Self::End(1) }
                }
                Self::End(_) => return Err(malformed()),
                Self::Trailers(allowed) => {
                    let allowed = allowed.checked_sub(input.len()).ok_or_else(malformed)?;
                    output.push(std::mem::take(&mut input));
                    Self::Trailers(allowed)
                }
            };
        }

        Ok(output)
    }
}
