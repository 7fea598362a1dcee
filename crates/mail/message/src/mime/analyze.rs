//! The first pass of MIME conversion, which determines what must be converted.

use crate::mime::encode::Encoder;
use crate::mime::entity::{BodyKind, Charset, Encoding, Entity, ProtectedContentSearch};
use crate::mime::header::{self, HeaderChange, needs_conversion};
use crate::mime::parser::{MimeParser, Visitor};
use crate::mime::scan::ContentScan;
use crate::mime::{HEADER_GROWTH_BYTES, HEADER_GROWTH_FACTOR, NextHopSupport};

/// Number of leading bytes in which a text may declare its charset (HTML: "within the first 1024
/// bytes").
const PROLOGUE_BYTES: usize = 1024;

/// The conversion to apply to a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Encode as quoted-printable, optionally declaring a charset.
    QuotedPrintable(Option<&'static str>),
    Base64(Option<&'static str>),
    /// Repair an existing but invalid encoding.
    Repair(Encoding),
    /// Convert a broken structure to quoted-printable plain text in this charset.
    AsText(Option<&'static str>),
    /// Replace 8-bit bytes with `?`, in a preamble, an epilogue or uuencoded data.
    Mask,
}

impl Action {
    pub(crate) fn encoder(self) -> Encoder {
        match self {
            Action::QuotedPrintable(_) | Action::AsText(_) => Encoder::quoted_printable(),
            Action::Base64(_) => Encoder::base64(),
            Action::Repair(Encoding::Base64) => Encoder::repaired_base64(),
            Action::Repair(_) => Encoder::repaired_quoted_printable(),
            Action::Mask => Encoder::masked(),
        }
    }

    pub(crate) fn change(self) -> HeaderChange {
        let (encoding, charset) = match self {
            Action::QuotedPrintable(charset) | Action::AsText(charset) => {
                (Some("quoted-printable"), charset)
            }
            Action::Base64(charset) => (Some("base64"), charset),
            Action::Repair(_) | Action::Mask => (None, None),
        };
        HeaderChange {
            encoding,
            charset,
            as_text: matches!(self, Action::AsText(_)),
            ..HeaderChange::default()
        }
    }
}

/// The conversions that a message needs for a given level of next hop support.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConversionPlan {
    pub(crate) support: NextHopSupport,
    /// The conversion of each body that needs one, keyed by the sequence number of the parser event
    /// that starts the body.
    pub(crate) actions: Vec<(u32, Action)>,
    is_needed: bool,
    pub(crate) is_ascii: bool,
    /// Whether 8-bit bytes are also removed from addresses and broken MIME structures. See
    /// [`Analyzer::for_next_hop`].
    pub(crate) forces_ascii: bool,
    /// Whether the plan treats the body as one unit without parts, as parsed by
    /// [`MimeParser::flat`].
    pub(crate) is_flat: bool,
}

impl ConversionPlan {
    /// Returns whether the message changes. If not, it either needs no conversion or must not be
    /// converted, and is sent as is.
    pub fn is_needed(&self) -> bool {
        self.is_needed
    }
}

/// Incrementally analyzes a message and builds its conversion plan.
#[derive(Debug)]
pub struct Analyzer {
    parser: MimeParser,
    builder: PlanBuilder,
    /// A parallel analysis that ignores parts, used if the structure turns out to be ambiguous.
    flat: Option<Box<(MimeParser, PlanBuilder)>>,
    message_bytes: u64,
}

impl Analyzer {
    /// Creates an analyzer for next hops with the given support. Keeps 8-bit bytes if removing them
    /// would change an address or hide parts from the reader.
    pub fn new(support: NextHopSupport) -> Analyzer {
        Analyzer {
            parser: MimeParser::default(),
            builder: PlanBuilder::new(support, false),
            flat: None,
            message_bytes: 0,
        }
    }

    /// Creates an analyzer for one known next hop. If that hop is 7-bit only, 8-bit bytes are also
    /// removed from addresses and broken structures, unless they are signed or encrypted.
    pub fn for_next_hop(support: NextHopSupport) -> Analyzer {
        if support.eight_bit {
            return Analyzer::new(support);
        }
        Analyzer {
            builder: PlanBuilder::new(support, true),
            flat: Some(Box::new((
                MimeParser::flat(),
                PlanBuilder::new(support, true),
            ))),
            ..Analyzer::new(support)
        }
    }

    /// Analyzes the next chunk.
    pub fn push(&mut self, piece: &[u8]) {
        self.message_bytes += piece.len() as u64;
        self.parser.push(piece, &mut self.builder);
        if let Some((walk, findings)) = self.flat.as_deref_mut() {
            walk.push(piece, findings);
        }
    }

    /// Ends the message and returns its plan.
    pub fn finish(self) -> ConversionPlan {
        if let Some(plan) = self.builder.plan(self.parser, self.message_bytes) {
            return plan;
        }
        let Some((walk, findings)) = self.flat.map(|flat| *flat) else {
            return ConversionPlan::default();
        };
        let plan = findings.plan(walk, self.message_bytes).unwrap_or_default();
        ConversionPlan {
            is_flat: true,
            ..plan
        }
    }
}

/// The type of content currently being analyzed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Body {
    Beside,
    /// The preamble of a multipart that is neither signed nor encrypted.
    Preamble,
    NoParts,
    Opaque,
    Protected,
    Text(Charset),
    Fields,
    Other,
    Encoded(Encoding),
}

#[derive(Debug)]
struct PlanBuilder {
    support: NextHopSupport,
    forces_ascii: bool,
    events: u32,
    body: Body,
    stats: BodyStats,
    actions: Vec<(u32, Action)>,
    is_needed: bool,
    /// Whether the output will contain 8-bit bytes.
    output_has_eight_bit: bool,
    /// Bytes that the conversion adds to the headers read so far.
    header_growth: u64,
    /// Further bytes that the current header gains if its body is encoded.
    growth_if_encoded: u64,
}

impl PlanBuilder {
    fn new(support: NextHopSupport, forces_ascii: bool) -> PlanBuilder {
        PlanBuilder {
            support,
            forces_ascii,
            events: 0,
            body: Body::Beside,
            stats: BodyStats::default(),
            actions: Vec::new(),
            is_needed: false,
            output_has_eight_bit: false,
            header_growth: 0,
            growth_if_encoded: 0,
        }
    }

    /// Builds the plan. Returns `None` if the message is ambiguous or exceeds a limit.
    fn plan(mut self, mut walk: MimeParser, message_bytes: u64) -> Option<ConversionPlan> {
        walk.finish(&mut self);
        let growth_max = HEADER_GROWTH_FACTOR * message_bytes + HEADER_GROWTH_BYTES;
        if walk.is_ambiguous() || self.header_growth > growth_max {
            return None;
        }
        Some(ConversionPlan {
            support: self.support,
            actions: self.actions,
            is_needed: self.is_needed,
            is_ascii: !self.output_has_eight_bit,
            forces_ascii: self.forces_ascii,
            is_flat: false,
        })
    }
}

impl Visitor for PlanBuilder {
    fn entity(&mut self, entity: &Entity, fields: &[u8], _: Option<&[u8]>) {
        self.events += 1;
        self.stats = BodyStats::default();
        let is_copied = entity.is_copied(self.forces_ascii);
        self.body = match (&entity.kind, entity.encoding) {
            _ if is_copied => Body::Protected,
            (BodyKind::ProtectedBody, _) => Body::Protected,
            (
                BodyKind::Multipart {
                    protected_parts: 0, ..
                },
                _,
            ) => Body::Preamble,
            (BodyKind::NoParts, _) => Body::NoParts,
            (BodyKind::Opaque, _) => Body::Opaque,
            (BodyKind::Text(charset), Encoding::None) => Body::Text(*charset),
            (BodyKind::Fields, Encoding::None) => Body::Fields,
            (_, Encoding::None) => Body::Other,
            (_, encoding) => Body::Encoded(encoding),
        };
        self.growth_if_encoded = match self.body {
            Body::Beside | Body::Protected | Body::Encoded(_) => 0,
            _ => header::growth_if_encoded(fields) as u64,
        };
        if is_copied || !needs_conversion(fields, self.support) {
            self.output_has_eight_bit |= !fields.is_ascii();
            return;
        }
        let mut after = Vec::with_capacity(2 * fields.len());
        let change = HeaderChange {
            forces_ascii: self.forces_ascii,
            ..HeaderChange::default()
        };
        header::rewrite(fields, self.support, change, &mut after);
        self.header_growth += after.len().saturating_sub(fields.len()) as u64;
        self.is_needed |= after != fields;
        self.output_has_eight_bit |= !after.is_ascii();
    }

    fn preamble_or_epilogue(&mut self) {
        self.events += 1;
        self.stats = BodyStats::default();
        if self.body != Body::Preamble {
            self.body = Body::Beside;
        }
    }

    fn text(&mut self, bytes: &[u8]) {
        let prologue = self.body == Body::Text(Charset::MaybeInBody);
        self.stats.push(bytes, prologue);
        if self.body == Body::Opaque {
            self.stats.protected_search.push(bytes);
        }
    }

    fn end(&mut self, in_place: bool) {
        let measure = std::mem::take(&mut self.stats);
        let eight_bit = measure.scan.eight_bit();
        let must_convert = !measure.scan.is_acceptable(self.support.eight_bit);
        let encode = |charset| {
            if measure.is_shorter_in_base64() {
                Action::Base64(charset)
            } else {
                Action::QuotedPrintable(charset)
            }
        };
        let has_refused_bytes = eight_bit && !self.support.eight_bit;
        let body = std::mem::replace(&mut self.body, Body::Beside);
        let action = match body {
            Body::Protected => None,
            Body::Beside | Body::Preamble if in_place => must_convert.then_some(Action::Mask),
            // This is the preamble of a signed multipart whose boundary never appeared. Any of the
            // text may be signed, so leave it unchanged.
            Body::Beside => None,
            // Clients that find no part display all of this text, so it must not be masked.
            Body::Preamble | Body::NoParts | Body::Opaque => (has_refused_bytes
                && !measure.protected_search.found)
                .then(|| Action::AsText(measure.charset(Charset::Missing))),
            Body::Encoded(Encoding::Uuencode) => has_refused_bytes.then_some(Action::Mask),
            Body::Encoded(encoding) => must_convert.then_some(Action::Repair(encoding)),
            _ if !must_convert => None,
            Body::Text(charset) => Some(encode(measure.charset(charset))),
            Body::Fields => Some(Action::QuotedPrintable(None)),
            Body::Other => Some(encode(None)),
        };
        match action {
            None => self.output_has_eight_bit |= eight_bit,
            Some(action) => {
                self.is_needed = true;
                if action.change().encoding.is_some() {
                    self.header_growth += self.growth_if_encoded;
                }
                if body == Body::Preamble && action.change().as_text {
                    // Apply the action to the multipart's header too, which is the event just
                    // before its preamble.
                    self.actions.push((self.events - 1, action));
                }
                self.actions.push((self.events, action));
            }
        }
    }

    fn delimiter(&mut self, _: &[u8], _: &[u8]) {}
}

/// Statistics about a body's bytes, used to choose its encoding and charset.
#[derive(Debug, Default)]
struct BodyStats {
    scan: ContentScan,
    bytes: u64,
    /// Number of bytes that quoted-printable must escape.
    escaped: u64,
    is_not_utf8: bool,
    /// An incomplete UTF-8 sequence that continues in the next chunk.
    partial_char: Vec<u8>,
    prologue: Vec<u8>,
    protected_search: ProtectedContentSearch,
}

impl BodyStats {
    fn push(&mut self, bytes: &[u8], prologue: bool) {
        self.scan.push(bytes);
        self.bytes += bytes.len() as u64;
        let escaped =
            |byte: &&u8| !matches!(byte, b'\t' | b'\r' | b'\n' | b' '..=b'<' | b'>'..=b'~');
        self.escaped += bytes.iter().filter(escaped).count() as u64;
        if prologue && self.prologue.len() < PROLOGUE_BYTES {
            let room = bytes.len().min(PROLOGUE_BYTES - self.prologue.len());
            self.prologue.extend_from_slice(&bytes[..room]);
        }
        if self.is_not_utf8 {
            return;
        }
        if self.partial_char.is_empty() {
            self.check_utf8(bytes);
        } else {
            // A valid sequence completes within the next three bytes.
            let (near, after) = bytes.split_at(bytes.len().min(3));
            let mut all = std::mem::take(&mut self.partial_char);
            all.extend_from_slice(near);
            self.check_utf8(&all);
            if self.partial_char.is_empty() {
                self.check_utf8(after);
            } else if !after.is_empty() {
                let mut all = std::mem::take(&mut self.partial_char);
                all.extend_from_slice(after);
                self.check_utf8(&all);
            }
        }
    }

    fn check_utf8(&mut self, bytes: &[u8]) {
        if let Err(error) = std::str::from_utf8(bytes) {
            match error.error_len() {
                Some(_) => self.is_not_utf8 = true,
                None => self.partial_char = bytes[error.valid_up_to()..].to_vec(),
            }
        }
    }

    /// Returns whether base64 is smaller than quoted-printable, including line endings.
    fn is_shorter_in_base64(&self) -> bool {
        let quoted = self.bytes + 2 * self.escaped;
        let base64 = self.bytes.div_ceil(3) * 4;
        base64 + base64 / 76 * 2 < quoted + quoted / 75 * 3
    }

    /// Returns the charset to declare, or `None` if none is needed.
    fn charset(&self, declared: Charset) -> Option<&'static str> {
        let names = |word: &[u8]| {
            let mut all = self.prologue.windows(word.len());
            all.any(|one| one.eq_ignore_ascii_case(word))
        };
        let is_known = match declared {
            Charset::Declared => true,
            Charset::Missing => false,
            Charset::MaybeInBody => names(b"charset") || names(b"encoding="),
        };
        if is_known || !self.scan.eight_bit() {
            return None;
        }
        let is_utf8 = !self.is_not_utf8 && self.partial_char.is_empty();
        Some(if is_utf8 { "utf-8" } else { "windows-1252" })
    }
}
