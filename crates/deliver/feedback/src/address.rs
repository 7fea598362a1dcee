//! The signed return path: message id, item, a tag of the original sender and an HMAC, in base32
//! (RFC 4648).

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hmac;
use data_encoding::BASE32_NOPAD;
use message::feedback::{
    RETURN_PATH_TOKEN_CHARS, SIGNED_RETURN_PATH_PREFIX, signed_return_path_token,
};
use message::{Mailbox, Ulid};

/// Length of the HMAC in bytes. Each guess costs an SMTP transaction and gets no feedback, so 80
/// bits are enough.
const RETURN_PATH_MAC_BYTES: usize = 10;
/// Length in bytes of the keyed hash of the original sender in a signed return path. Limited by the
/// space left in the address.
const SENDER_TAG_BYTES: usize = 7;
const _: () =
    assert!((16 + 2 + SENDER_TAG_BYTES + RETURN_PATH_MAC_BYTES) * 8 == RETURN_PATH_TOKEN_CHARS * 5);

/// Milliseconds in a day.
pub(crate) const DAY_MS: u64 = 86_400_000;
/// How long a signed address stays valid after its message was accepted, in ms. Hosts retry for
/// days; later mail to the address is spam.
pub(crate) const ADDRESS_VALIDITY_MS: u64 = 30 * DAY_MS;

/// Like [`ADDRESS_VALIDITY_MS`], for scheduled mail. The address has no room for the send time, so
/// the latest possible one is assumed.
const SCHEDULED_ADDRESS_VALIDITY_MS: u64 =
    ADDRESS_VALIDITY_MS + proto::limits::SCHEDULE_AHEAD_MAX.as_millis() as u64;
/// Marks scheduled mail in the item number of an address. A log entry has no room for that many
/// items.
pub(crate) const SCHEDULED_ITEM_BIT: u32 = 1 << 15;

/// Returns the Unix time in ms until which a message's signed addresses are valid.
pub(crate) fn address_expiry_ms(message: Ulid, is_scheduled: bool) -> u64 {
    let validity_ms = if is_scheduled {
        SCHEDULED_ADDRESS_VALIDITY_MS
    } else {
        ADDRESS_VALIDITY_MS
    };
    message.timestamp_ms() + validity_ms
}

/// The cluster's HMAC key for signing and verifying return paths.
pub(crate) struct ReturnPathKey(hmac::Key);

/// The message, queue item and sender tag encoded in a verified return path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReturnPathPayload {
    pub(crate) message: Ulid,
    pub(crate) item: u32,
    pub(crate) is_scheduled: bool,
    sender_tag: [u8; SENDER_TAG_BYTES],
}

impl ReturnPathKey {
    pub(crate) fn new(secret: &[u8]) -> ReturnPathKey {
        ReturnPathKey(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    /// Returns the signed return path, or `None` if it would be too long. The address is the same
    /// on every attempt, as greylisting requires.
    pub(crate) fn sign(
        &self,
        tenant: &str,
        domain: &str,
        (message, item): (Ulid, u32),
        sender: &Mailbox,
    ) -> Option<Mailbox> {
        let mut bytes = message.0.to_be_bytes().to_vec();
        bytes.extend(u16::try_from(item).ok()?.to_be_bytes());
        bytes.extend(self.sender_tag(message, sender));
        let mac = self.address_mac(tenant, domain, &bytes);
        bytes.extend(mac);
        let token = BASE32_NOPAD.encode(&bytes).to_ascii_lowercase();
        Mailbox::parse(
            &format!("{SIGNED_RETURN_PATH_PREFIX}{token}@{domain}"),
            false,
        )
        .ok()
    }

    /// Decodes the address. Returns `None` unless this key signed it for this tenant.
    pub(crate) fn verify(&self, tenant: &str, address: &Mailbox) -> Option<ReturnPathPayload> {
        let token = signed_return_path_token(address)?.to_ascii_uppercase();
        let bytes = BASE32_NOPAD.decode(token.as_bytes()).ok()?;
        let (signed, mac) = bytes.split_last_chunk::<RETURN_PATH_MAC_BYTES>()?;
        let expected = self.address_mac(tenant, address.destination().as_str(), signed);
        verify_slices_are_equal(mac, &expected).ok()?;
        let (message, rest) = signed.split_first_chunk::<16>()?;
        let (item, sender_tag) = rest.split_first_chunk::<2>()?;
        let item = u32::from(u16::from_be_bytes(*item));
        Some(ReturnPathPayload {
            message: Ulid(u128::from_be_bytes(*message)),
            item: item & !SCHEDULED_ITEM_BIT,
            is_scheduled: item & SCHEDULED_ITEM_BIT != 0,
            sender_tag: sender_tag.try_into().ok()?,
        })
    }

    /// Returns whether `candidate` is the original sender that the signed return path replaced.
    pub(crate) fn is_original_sender(
        &self,
        reference: ReturnPathPayload,
        candidate: &Mailbox,
    ) -> bool {
        let tag = self.sender_tag(reference.message, candidate);
        verify_slices_are_equal(&tag, &reference.sender_tag).is_ok()
    }

    fn sender_tag(&self, message: Ulid, sender: &Mailbox) -> [u8; SENDER_TAG_BYTES] {
        let sender = sender.to_string().to_ascii_lowercase();
        self.truncated_hmac(&[b"sender", &message.0.to_be_bytes(), sender.as_bytes()])
    }

    fn address_mac(
        &self,
        tenant: &str,
        domain: &str,
        signed: &[u8],
    ) -> [u8; RETURN_PATH_MAC_BYTES] {
        self.truncated_hmac(&[b"address", tenant.as_bytes(), domain.as_bytes(), signed])
    }

    fn truncated_hmac<const N: usize>(&self, parts: &[&[u8]]) -> [u8; N] {
        let mut context = hmac::Context::with_key(&self.0);
        for part in parts {
            context.update(&(part.len() as u32).to_be_bytes());
            context.update(part);
        }
        let mut mac = [0; N];
        mac.copy_from_slice(&context.sign().as_ref()[..N]);
        mac
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A signed return path computed independently with Python's `hmac` and `base64`. The format
    /// must not change, because addresses in mail already sent must stay valid.
    const KNOWN_SIGNED_RETURN_PATH: &str =
        "pr1-aaaaaaaaaaaaaaaaaaaaaaaajuaah5faonvtphjscspaia62qbqkq3w5@b.example";

    fn mailbox(text: &str) -> Mailbox {
        Mailbox::parse(text, false).unwrap()
    }

    #[test]
    fn the_format_is_stable_and_ignores_letter_case() {
        let (key, sender) = (ReturnPathKey::new(b"key"), mailbox("Ann@shop.example"));
        let signed = key.sign("shop", "b.example", (Ulid(77), 3), &sender);
        assert_eq!(signed, Some(mailbox(KNOWN_SIGNED_RETURN_PATH)));
        let found = key
            .verify("shop", &mailbox(&KNOWN_SIGNED_RETURN_PATH.to_uppercase()))
            .unwrap();
        assert_eq!((found.message, found.item), (Ulid(77), 3));
        assert!(key.is_original_sender(found, &mailbox("ann@shop.example")));
        assert!(!key.is_original_sender(found, &mailbox("eve@shop.example")));
    }

    #[test]
    fn verify_rejects_changed_address_tenant_or_key() {
        let key = ReturnPathKey::new(b"key");
        for (at, old) in KNOWN_SIGNED_RETURN_PATH
            .char_indices()
            .filter(|(_, c)| c.is_alphanumeric())
        {
            let mut changed = KNOWN_SIGNED_RETURN_PATH.to_owned();
            changed.replace_range(at..=at, if old == 'a' { "b" } else { "a" });
            assert_eq!(key.verify("shop", &mailbox(&changed)), None, "{changed}");
        }
        assert_eq!(key.verify("bank", &mailbox(KNOWN_SIGNED_RETURN_PATH)), None);
        assert_eq!(
            ReturnPathKey::new(b"other").verify("shop", &mailbox(KNOWN_SIGNED_RETURN_PATH)),
            None
        );
    }
}
