//! Reads the header and body of a waiting message.

use std::fmt::Write;

use bytes::Bytes;
use rpc::CallError;
use rpc::client::QueuedMessageReader;

/// A reader of a queued message's content, either raw or escaped for safe display.
pub struct ContentStream {
    reader: QueuedMessageReader,
    escaper: Option<Escaper>,
}

impl ContentStream {
    /// Reads the message as it is, or `escaped` for display.
    pub fn new(reader: QueuedMessageReader, escaped: bool) -> ContentStream {
        let escaper = escaped.then(Escaper::default);
        ContentStream { reader, escaper }
    }

    /// Returns the next chunk of content, or `None` at the end.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, CallError> {
        let Some(chunk) = self.reader.next_chunk().await? else {
            return Ok(self.escaper.take().map(|escaper| escaper.finish().into()));
        };
        Ok(Some(match &mut self.escaper {
            Some(escaper) => escaper.push(&chunk).into(),
            None => chunk,
        }))
    }
}

/// Escapes a stream whose chunks may end inside a character or a CRLF.
#[derive(Default)]
struct Escaper {
    pending: Vec<u8>,
}

impl Escaper {
    /// Escapes a chunk. Buffers the last character, because the next chunk may continue it.
    fn push(&mut self, chunk: &[u8]) -> String {
        self.pending.extend_from_slice(chunk);
        let can_start = |byte: &u8| !matches!(*byte, b'\n' | 0x80..=0xbf);
        let end = self.pending.iter().rposition(can_start).unwrap_or(0);
        let text = escape_for_terminal(&self.pending[..end]);
        self.pending.drain(..end);
        text
    }

    fn finish(self) -> String {
        escape_for_terminal(&self.pending)
    }
}

/// Escapes bytes for display: CRLF becomes a line feed, control characters are escaped, and invalid
/// UTF-8 becomes `\xNN`.
fn escape_for_terminal(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for part in bytes.utf8_chunks() {
        text.push_str(&message::escape::multi_line(
            &part.valid().replace("\r\n", "\n"),
        ));
        for byte in part.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaping_does_not_depend_on_where_chunks_end() {
        let message = b"a\r\n\tgr\xc3\xbc\xe2\x80\xae\x1b[2J\r\xff\x9b\r\n\r\n\xc3";
        let expected = "a\n\tgr\u{fc}\\u202e\\u001b[2J\\u000d\\xff\\x9b\n\n\\xc3";
        for size in 1..=message.len() {
            let mut escaper = Escaper::default();
            let text: String = message.chunks(size).map(|it| escaper.push(it)).collect();
            assert_eq!(text + &escaper.finish(), expected, "chunks of {size}");
        }
    }
}
