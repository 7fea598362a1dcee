//! Packs the random hex digits in Message-IDs and replies, which LZ4 cannot compress, into half the
//! space.
//!
//! Four hex digits of the same case become a marker in the text and two bytes in a separate stream.
//! The remaining text is more repetitive, which also helps LZ4. The markers never occur in UTF-8.

const MARKERS_AND_HEX_ALPHABETS: [(u8, &[u8; 16]); 2] =
    [(0xf8, b"0123456789abcdef"), (0xf9, b"0123456789ABCDEF")];
/// Number of hex digits that one marker byte replaces.
const HEX_DIGITS_PER_GROUP: usize = 4;

/// Lookup table by byte: the digit value in the low four bits, and above them one bit per alphabet
/// containing it.
const HEX_DIGIT_LOOKUP_TABLE: [u8; 256] = {
    let mut table = [0; 256];
    let mut value = 0;
    while value < 16 {
        table[MARKERS_AND_HEX_ALPHABETS[0].1[value] as usize] |= 0x10 | value as u8;
        table[MARKERS_AND_HEX_ALPHABETS[1].1[value] as usize] |= 0x20 | value as u8;
        value += 1;
    }
    table
};

/// Splits UTF-8 `text` in two: groups of hex digits are packed into `digits`, and the remaining
/// text, with a marker for each group, is appended to `rest`.
pub fn pack_hex_digits(mut text: &[u8], rest: &mut Vec<u8>, digits: &mut Vec<u8>) {
    while let Some(group) = text.first_chunk::<HEX_DIGITS_PER_GROUP>() {
        let [a, b, c, d] = group.map(|byte| HEX_DIGIT_LOOKUP_TABLE[usize::from(byte)]);
        let alphabets = (a & b & c & d) >> 4;
        let used = if alphabets != 0 {
            rest.push(MARKERS_AND_HEX_ALPHABETS[usize::from(alphabets == 2)].0);
            digits.extend_from_slice(&[(a << 4) | (b & 15), (c << 4) | (d & 15)]);
            HEX_DIGITS_PER_GROUP
        } else if d == 0 {
            rest.extend_from_slice(group);
            HEX_DIGITS_PER_GROUP
        } else {
            rest.push(group[0]);
            1
        };
        text = &text[used..];
    }
    rest.extend_from_slice(text);
}

/// Reverses `pack_hex_digits`, restoring the text from `rest` and the packed hex `digits`. Returns
/// `None` if `digits` is too short.
pub fn unpack_hex_digits(rest: &[u8], mut digits: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(rest.len() + 2 * digits.len());
    for byte in rest {
        match MARKERS_AND_HEX_ALPHABETS
            .iter()
            .find(|(marker, _)| marker == byte)
        {
            Some((_, alphabet)) => {
                for pair in digits.split_off(..HEX_DIGITS_PER_GROUP / 2)? {
                    text.extend_from_slice(&[
                        alphabet[usize::from(pair >> 4)],
                        alphabet[usize::from(pair & 15)],
                    ]);
                }
            }
            None => text.push(*byte),
        }
    }
    Some(text)
}
