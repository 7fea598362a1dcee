//! Writes a message in MIME format.

use crate::plan::{Field, Mail, Way};
use crate::relay::Relay;

pub fn message_id(mail: &Mail) -> String {
    format!("<{}@client.test>", mail.mark)
}

pub fn body(mail: &Mail) -> String {
    format!("{}\r\n{}", mail.text(), mail.body)
}

pub fn mime(relay: &Relay, mail: &Mail) -> String {
    let mut header = String::new();
    let mut add = |name: &str, value: &str| {
        if !value.is_empty() {
            header.push_str(&format!("{name}: {value}\r\n"));
        }
    };
    for (name, value) in &mail.fields {
        add(name, value);
    }
    add("From", &mail.author);
    add("To", &mail.written(Field::To).join(", "));
    add("Cc", &mail.written(Field::Cc).join(", "));
    add("Bcc", &mail.written(Field::Bcc).join(", "));
    add("Subject", &mail.mark);
    add("Message-ID", &message_id(mail));
    add("MIME-Version", "1.0");
    if !mail.client.is_outside() {
        add("X-Postroad-Tag", &mail.label());
        add("X-Postroad-Metadata", &format!("order={}", mail.label()));
    }
    if mail.is_scheduled {
        add("X-Postroad-Send-At", &relay.send_at.to_string());
    }
    if let (Some(key), Way::Smtp | Way::Sendmail) = (&mail.key, mail.way) {
        add("X-Postroad-Idempotency-Key", key);
    }
    format!("{header}\r\n{}", body(mail))
}
