//! Programs address local users as `root@localhost` or `ann@web1`. No mail can be sent from or to
//! such a name, so `sendmail` removes it, and the relay adds its default domain instead.

use message::header::Field;
use message::mime::address_spans;

/// The names of this machine that are not in the DNS.
pub struct OwnHost {
    names: [String; 4],
}

impl OwnHost {
    /// A fully qualified `host_name` is not among the names, because it can be a mail domain.
    pub fn new(host_name: &str) -> OwnHost {
        let short = host_name.split('.').next().unwrap_or_default();
        let names = [
            "@localhost".into(),
            "@localhost.localdomain".into(),
            format!("@{short}"),
            format!("@{short}.localdomain"),
        ];
        OwnHost { names }
    }

    /// Returns the local part of an address at this machine, and any other address unchanged.
    pub fn strip<'a>(&self, address: &'a [u8]) -> &'a [u8] {
        let at = address.iter().rposition(|byte| *byte == b'@');
        let (local_part, host) = address.split_at(at.unwrap_or_default());
        let mut names = self.names.iter();
        let is_own = names.any(|name| name.as_bytes().eq_ignore_ascii_case(host));
        if is_own && !local_part.is_empty() && !local_part.contains(&b'@') {
            local_part
        } else {
            address
        }
    }

    /// Copies an address field, and applies [`OwnHost::strip`] to its addresses.
    pub fn write_field(&self, field: &Field<'_>, out: &mut Vec<u8>) {
        let (name, value) = field.whole.split_at(field.whole.len() - field.value.len());
        out.extend_from_slice(name);
        let mut end = 0;
        for span in address_spans(value) {
            out.extend_from_slice(&value[end..span.range.start]);
            end = span.range.end;
            out.extend_from_slice(self.strip(&value[span.range]));
        }
        out.extend_from_slice(&value[end..]);
    }
}
