//! Streaming MIME parser that emits the tree as events.

use memchr::memchr;
use memchr::memmem::Finder;

use crate::mime::entity::{BodyKind, Entity, HeaderContext};
use crate::mime::{HEADER_BYTES_MAX, LINE_BYTES_MAX, NESTING_DEPTH_MAX, PARTS_PER_MESSAGE_MAX};

/// Number of bytes of an unterminated line that suffice to rule out a MIME delimiter and to decide
/// whether the line is a header field.
const LOOKAHEAD_BYTES_MAX: usize = LINE_BYTES_MAX + 2;

/// Receives parser events. Together the events carry every byte of the message, in order.
pub(crate) trait Visitor {
    /// Starts a message or part, given its header fields and blank line. `blank` is `None` if the
    /// body starts without one.
    fn on_entity_start(&mut self, entity: &Entity, fields: &[u8], blank: Option<&[u8]>);
    /// Starts a multipart's preamble or epilogue.
    fn on_preamble_or_epilogue(&mut self);
    /// Receives bytes of a leaf body, preamble or epilogue.
    fn on_body_bytes(&mut self, bytes: &[u8]);
    /// Ends the current leaf body, preamble or epilogue. `in_place` is true for a preamble that is
    /// followed by a first part, or an epilogue after the closing delimiter.
    fn on_body_end(&mut self, in_place: bool);
    /// Receives a delimiter line and the preceding line ending, which belongs to the delimiter
    /// (RFC 2046 section 5.1.1).
    fn on_delimiter(&mut self, line_end: &[u8], line: &[u8]);
}

/// One nesting level of the MIME tree: a multipart or an attached message.
#[derive(Debug)]
struct NestingLevel {
    /// The multipart's boundary, or empty for an attached message.
    boundary: Vec<u8>,
    is_digest: bool,
    /// Number of leading parts that are signed or encrypted.
    protected_parts: u32,
    /// Number of parts that have started so far.
    parts: u32,
    /// Whether the closing delimiter was seen. The epilogue follows, up to a delimiter of an outer
    /// multipart.
    is_closed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ParserState {
    Header,
    Text,
}

/// The streaming MIME parser.
#[derive(Debug)]
pub(crate) struct MimeParser {
    levels: Vec<NestingLevel>,
    state: ParserState,
    /// Context of the header block being read.
    header_context: HeaderContext,
    head: Vec<u8>,
    /// Offset of the current line in `head`.
    head_line: usize,
    /// In a body: whether the next byte starts a line.
    line_start: bool,
    /// The last line ending, held back because it belongs to the delimiter if one follows.
    held_line_ending: &'static [u8],
    /// Buffered input that cannot be classified yet; less than one line.
    rest: Vec<u8>,
    parts: u32,
    ambiguous: bool,
    /// Whether the parser descends into signed content and treats attached messages as leaves. See
    /// [`MimeParser::for_inspection`].
    inspects: bool,
    finder: Finder<'static>,
}

impl Default for MimeParser {
    fn default() -> MimeParser {
        MimeParser {
            levels: Vec::new(),
            state: ParserState::Header,
            header_context: HeaderContext::Message,
            head: Vec::new(),
            head_line: 0,
            line_start: true,
            held_line_ending: b"",
            rest: Vec::new(),
            parts: 0,
            ambiguous: false,
            inspects: false,
            finder: Finder::new(b"\n--"),
        }
    }
}

impl MimeParser {
    /// Creates a parser that reads only the outermost header and treats everything after it as one
    /// body.
    pub(crate) fn without_parts() -> MimeParser {
        MimeParser {
            header_context: HeaderContext::Unstructured,
            ..MimeParser::default()
        }
    }

    /// Creates a parser for read-only inspection. It descends into signed content, but not into
    /// attached messages.
    pub(crate) fn for_inspection() -> MimeParser {
        MimeParser {
            inspects: true,
            ..MimeParser::default()
        }
    }

    /// Returns whether the message is ambiguous or exceeds a limit. No further events are emitted
    /// after that.
    pub(crate) fn is_ambiguous(&self) -> bool {
        self.ambiguous
    }

    /// Parses the next chunk.
    pub(crate) fn push(&mut self, piece: &[u8], visitor: &mut impl Visitor) {
        if self.rest.is_empty() {
            let used = self.parse_input(piece, false, visitor);
            self.rest.extend_from_slice(&piece[used..]);
        } else {
            let mut all = std::mem::take(&mut self.rest);
            all.extend_from_slice(piece);
            let used = self.parse_input(&all, false, visitor);
            all.drain(..used);
            self.rest = all;
        }
    }

    /// Ends the message and emits the remaining events.
    pub(crate) fn finish(&mut self, visitor: &mut impl Visitor) {
        let rest = std::mem::take(&mut self.rest);
        self.parse_input(&rest, true, visitor);
        if self.ambiguous {
            return;
        }
        // The last line may be unterminated, and may belong to a nested message.
        while self.state == ParserState::Header
            && self.head.len() > self.head_line
            && !self.ambiguous
        {
            self.process_header_line(visitor);
        }
        self.finish_open_headers(visitor);
        visitor.on_body_bytes(std::mem::take(&mut self.held_line_ending));
        visitor.on_body_end(self.is_in_epilogue());
    }

    /// Parses `input` and returns the number of bytes consumed.
    fn parse_input(&mut self, input: &[u8], last: bool, visitor: &mut impl Visitor) -> usize {
        let mut at = 0;
        while at < input.len() && !self.ambiguous {
            let rest = &input[at..];
            let used = match self.state {
                ParserState::Header => self.parse_header_bytes(rest, visitor),
                ParserState::Text => self.parse_body_bytes(rest, last, visitor),
            };
            if used == 0 {
                return at;
            }
            at += used;
        }
        input.len()
    }

    fn parse_header_bytes(&mut self, input: &[u8], visitor: &mut impl Visitor) -> usize {
        let line = self.head.len() - self.head_line;
        // If the line may not be a field, consume only enough to decide, and never stop inside a
        // line ending.
        let crs = input.iter().take_while(|b| **b == b'\r').count();
        let room = if line < LOOKAHEAD_BYTES_MAX || !self.is_header_line() {
            LOOKAHEAD_BYTES_MAX.saturating_sub(line).max(crs + 1)
        } else {
            input.len()
        };
        let near = &input[..input.len().min(room)];
        let end = memchr(b'\n', near).map(|end| end + 1);
        let used = end.unwrap_or(near.len());
        self.head.extend_from_slice(&near[..used]);
        let long = self.head.len() - self.head_line >= LOOKAHEAD_BYTES_MAX;
        if end.is_some() || long && !self.is_header_line() && !self.head.ends_with(b"\r") {
            self.process_header_line(visitor);
        }
        self.ambiguous |= self.head.len() > HEADER_BYTES_MAX;
        used
    }

    /// Returns whether the current line starts or continues a header field.
    fn is_header_line(&self) -> bool {
        let line = &self.head[self.head_line..];
        let is_folded = self.head_line > 0 && matches!(line.first(), Some(b' ' | b'\t'));
        // Messages from mbox files may start with a separator line, which mail clients ignore.
        let is_mbox = || crate::is_mbox_line(line.trim_ascii_end());
        crate::header::field_name(line).is_some() || is_folded || is_mbox()
    }

    /// Classifies the current header line, once it is complete or long enough.
    fn process_header_line(&mut self, visitor: &mut impl Visitor) {
        let line = &self.head[self.head_line..];
        if matches!(line, b"\r\n" | b"\n") {
            let blank: &[u8] = if line.len() == 2 { b"\r\n" } else { b"\n" };
            self.head.truncate(self.head_line);
            return self.begin_entity(Some(blank), visitor);
        }
        let delimiter = match_delimiter(&self.levels, &mut self.ambiguous, line);
        if delimiter.is_none() && self.is_header_line() {
            self.head_line = self.head.len();
            return;
        }
        let line = self.head.split_off(self.head_line);
        match delimiter {
            Some(delimiter) => {
                self.finish_open_headers(visitor);
                self.handle_delimiter(delimiter, &line, visitor);
            }
            None => {
                self.begin_entity(None, visitor);
                self.parse_input(&line, true, visitor);
            }
        }
    }

    /// Ends open header blocks where no body can follow. A declared nested message may be entirely
    /// empty.
    fn finish_open_headers(&mut self, visitor: &mut impl Visitor) {
        while self.state == ParserState::Header && !self.ambiguous {
            self.begin_entity(Some(b""), visitor);
        }
    }

    /// Emits the entity for a complete header block and starts its body.
    fn begin_entity(&mut self, blank: Option<&[u8]>, visitor: &mut impl Visitor) {
        let head = std::mem::take(&mut self.head);
        self.head_line = 0;
        self.count_part();
        let place = match self.header_context {
            HeaderContext::Message | HeaderContext::Protected if self.inspects => {
                HeaderContext::Part
            }
            place => place,
        };
        let Some(entity) = Entity::from_header(&head, place) else {
            self.ambiguous = true;
            return;
        };
        visitor.on_entity_start(&entity, &head, blank);
        (self.state, self.line_start, self.held_line_ending) = (ParserState::Text, true, b"");
        let level = match &entity.kind {
            BodyKind::Multipart {
                boundary,
                is_digest,
                protected_parts: sealed_parts,
            } => {
                self.count_part();
                visitor.on_preamble_or_epilogue();
                NestingLevel {
                    boundary: boundary.clone(),
                    is_digest: *is_digest,
                    protected_parts: *sealed_parts,
                    parts: 0,
                    is_closed: false,
                }
            }
            BodyKind::Message if !self.inspects => {
                (self.state, self.header_context) = (ParserState::Header, HeaderContext::Message);
                NestingLevel {
                    boundary: Vec::new(),
                    is_digest: false,
                    protected_parts: 0,
                    parts: 0,
                    is_closed: false,
                }
            }
            _ => return,
        };
        let twice =
            |open: &NestingLevel| !open.boundary.is_empty() && open.boundary == level.boundary;
        self.ambiguous |= self.levels.len() == NESTING_DEPTH_MAX || self.levels.iter().any(twice);
        self.levels.push(level);
    }

    fn count_part(&mut self) {
        self.parts += 1;
        self.ambiguous |= self.parts > PARTS_PER_MESSAGE_MAX;
    }

    fn parse_body_bytes(&mut self, input: &[u8], last: bool, visitor: &mut impl Visitor) -> usize {
        if self.line_start {
            let hyphens = &input[..input.len().min(2)];
            if b"--".starts_with(hyphens) {
                let near = &input[..input.len().min(LOOKAHEAD_BYTES_MAX)];
                let end = memchr(b'\n', near).map(|end| end + 1);
                if end.is_none() && near.len() < LOOKAHEAD_BYTES_MAX && !last {
                    return 0;
                }
                let line = &near[..end.unwrap_or(near.len())];
                if let Some(delimiter) = match_delimiter(&self.levels, &mut self.ambiguous, line) {
                    self.handle_delimiter(delimiter, line, visitor);
                    return line.len();
                }
            }
            visitor.on_body_bytes(std::mem::take(&mut self.held_line_ending));
            self.line_start = false;
        }
        let mut lines = self.finder.find_iter(input).map(|end| end + 1);
        let (text, used) = match lines.find(|start| self.may_be_delimiter(&input[*start..])) {
            Some(start) => (&input[..start], start),
            None if last => (input, input.len()),
            None => {
                // Hold back bytes that may start a delimiter.
                let waits = input.ends_with(b"\n-") || input.ends_with(b"\r");
                let used = input.len() - usize::from(waits);
                (&input[..used], used)
            }
        };
        let held: &'static [u8] = match text {
            [.., b'\r', b'\n'] => b"\r\n",
            [.., b'\n'] => b"\n",
            _ => b"",
        };
        visitor.on_body_bytes(&text[..text.len() - held.len()]);
        (self.held_line_ending, self.line_start) = (held, !held.is_empty());
        used
    }

    /// Returns whether a line that starts with two hyphens could be a delimiter.
    fn may_be_delimiter(&self, line: &[u8]) -> bool {
        let name = &line[2..];
        self.levels.iter().any(|level| {
            let boundary = &level.boundary[..];
            !boundary.is_empty() && (name.starts_with(boundary) || boundary.starts_with(name))
        })
    }

    /// Returns the index of the innermost multipart level.
    fn innermost_multipart(&self) -> Option<usize> {
        let is_one = |level: &NestingLevel| !level.boundary.is_empty();
        self.levels.iter().rposition(is_one)
    }

    fn is_in_epilogue(&self) -> bool {
        self.innermost_multipart()
            .is_some_and(|level| self.levels[level].is_closed)
    }

    /// Handles a delimiter, which closes everything nested in its multipart.
    fn handle_delimiter(
        &mut self,
        (level, is_last): (usize, bool),
        line: &[u8],
        visitor: &mut impl Visitor,
    ) {
        // A preamble counts as properly ended only if a part follows it. Mail clients that find
        // only a closing delimiter may display the whole preamble.
        let is_before_parts = self.innermost_multipart() == Some(level) && !is_last;
        visitor.on_body_end(is_before_parts || self.is_in_epilogue());
        visitor.on_delimiter(std::mem::take(&mut self.held_line_ending), line);
        self.line_start = true;
        self.levels.truncate(level + 1);
        if is_last {
            self.levels[level].is_closed = true;
            self.state = ParserState::Text;
            self.count_part();
            visitor.on_preamble_or_epilogue();
            return;
        }
        self.state = ParserState::Header;
        let level = &mut self.levels[level];
        level.parts += 1;
        self.header_context = if level.parts <= level.protected_parts {
            HeaderContext::Protected
        } else if level.is_digest {
            HeaderContext::Digest
        } else {
            HeaderContext::Part
        };
    }
}

/// Returns the level whose delimiter `line` is, and whether it is the closing one. Sets `ambiguous`
/// if the line only starts with a boundary, or opens a part after the closing delimiter; mail
/// clients disagree on both.
fn match_delimiter(
    levels: &[NestingLevel],
    ambiguous: &mut bool,
    line: &[u8],
) -> Option<(usize, bool)> {
    let name = line.strip_prefix(b"--")?.trim_ascii_end();
    let all = levels.iter().enumerate().rev();
    let mut all = all.filter(|(_, level)| !level.boundary.is_empty());
    let found = all.clone().find_map(|(number, level)| {
        let behind = name.strip_prefix(&level.boundary[..])?;
        matches!(behind, b"" | b"--").then_some((number, !behind.is_empty()))
    });
    if let Some((number, is_last)) = found {
        let is_over = levels[number].is_closed;
        *ambiguous |= is_over && !is_last;
        return found.filter(|_| !is_over);
    }
    // Ignore a multipart that is in a signed or encrypted part. Such a part is copied unchanged, so
    // it does not matter where a mail client thinks it ends.
    let is_open = |level: &NestingLevel| {
        !level.is_closed && !(1..=level.protected_parts).contains(&level.parts)
    };
    *ambiguous |= all.any(|(_, level)| is_open(level) && name.starts_with(&level.boundary));
    None
}
