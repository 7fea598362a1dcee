//! Draws senders and recipients, and odd ways to write them.

use super::{Field, Recipient};
use crate::dice::Dice;
use crate::names::{BANNED, FAR_DOMAINS, POPULAR, STRANGER_DOMAIN, TENANTS};
use crate::world::mailbox_kind;

const ALIASES: [&str; 8] = [
    "team", "team", "root", "info", "staff", "ok-keep", "Team+eu", "leak",
];

/// Draws one of a tenant's domains that may be inbound.
pub fn inbound_domain(dice: &mut Dice, tenant: &str) -> String {
    match dice.below(12) {
        0..3 => format!("{tenant}-fwd.test"),
        3 => format!("a.{tenant}-wild.test"),
        4 => dice.pick(&["inner.red-wild.test", "moved.test"]).to_owned(),
        _ => format!("{tenant}.test"),
    }
}

/// Draws a sender that a tenant's clients probably may use. It may be an alias, or unreachable.
pub fn own_sender(dice: &mut Dice, tenant: &str, tag: &str) -> String {
    let domain = match dice.below(12) {
        0..3 => format!("{tenant}-out.test"),
        3 => format!("a.{tenant}-wild.test"),
        4 => "moved.test".to_owned(),
        5 if tenant != TENANTS[0] => "inner.red-wild.test".to_owned(),
        _ => format!("{tenant}.test"),
    };
    match dice.below(12) {
        0..3 => format!("{}@{domain}", dice.pick(&["root", "team", "info"])),
        3 => format!(
            "{}-from-{tag}@{domain}",
            dice.pick(&["no", "no", "grey", "never"])
        ),
        _ => format!("ok-box+from-{tag}@{domain}"),
    }
}

pub fn inbound_recipient(dice: &mut Dice, tag: &str) -> String {
    let tenant = dice.pick(&TENANTS);
    let domain = inbound_domain(dice, tenant);
    match dice.below(20) {
        0..11 => format!("{}@{domain}", dice.pick(&ALIASES)),
        11..14 => format!("{}-box+{tag}@{domain}", dice.pick(&["ok", "no", "grey"])),
        14 => dice.pick(&["Postmaster".to_owned(), format!("postmaster@{domain}")]),
        _ => format!("{}-{tag}@{domain}", mailbox_kind(dice)),
    }
}

/// Draws a recipient of a trusted client.
pub fn any_recipient(dice: &mut Dice, tag: &str) -> String {
    let far = dice.pick(&FAR_DOMAINS);
    match dice.below(40) {
        0..10 => inbound_recipient(dice, tag),
        10..14 => format!("ok-{tag}@{STRANGER_DOMAIN}"),
        14 | 15 => dice.pick(&[POPULAR, BANNED, BANNED]).to_owned(),
        16 => format!(
            "ok-{tag}@{}",
            dice.pick(&["gone.test", "gone.test", "down.test"])
        ),
        17 | 18 => format!("{}@{}-out.test", dice.pick(&ALIASES), dice.pick(&TENANTS)),
        19 => dice.pick(&["root", "team"]).to_owned(),
        20 | 21 => {
            let kind = dice.pick(&["ok", "no"]);
            dice.pick(&[
                format!("\"{kind}-{tag} two\"@{far}"),
                format!("\"{kind}-{tag},x@y\"@{far}"),
                format!("{kind}-{tag}ü@{far}"),
                format!("{kind}-{tag}'s=a/b@{far}"),
                format!("{kind}-{tag}@{far}").to_uppercase(),
            ])
        }
        _ => format!("{}-{tag}@{far}", mailbox_kind(dice)),
    }
}

pub fn field(dice: &mut Dice) -> Field {
    dice.pick(&[Field::To, Field::To, Field::Cc, Field::Bcc, Field::Bcc])
}

/// Draws an entry of an address list that is valid but unusual, or that people write by mistake.
pub fn unusual_entry(dice: &mut Dice, tag: &str) -> Recipient {
    let far = dice.pick(&FAR_DOMAINS);
    let (one, two) = (format!("ok-{tag}@{far}"), format!("ok-2nd-{tag}@{far}"));
    let (only, both) = (vec![one.clone()], vec![one.clone(), two.clone()]);
    let (is_sloppy, written, meant) = dice.pick(&[
        (false, format!("\"Doe, Ann\" <{one}>"), only.clone()),
        (false, format!("{one} (not {two})"), only.clone()),
        (false, format!("\"{two}\" <{one}>"), only.clone()),
        (false, format!("Team: {one}, {two};"), both.clone()),
        (false, format!("<@far0.test:{one}>"), only.clone()),
        (false, format!("=?utf-8?q?A=2C_B?= <{one}>"), only.clone()),
        (
            true,
            format!("ok-mary {one}"),
            vec![format!("\"ok-mary ok-{tag}\"@{far}")],
        ),
        (true, format!("{one} {two}"), both.clone()),
        (true, format!("{one}; {two}"), both.clone()),
        (true, format!("<{one}> <{two}>"), both),
        (true, format!("Ann <{one}"), only.clone()),
        (true, format!("{two} <{one}>"), only),
        (
            true,
            format!("ok-{tag}..x@{far}"),
            vec![format!("\"ok-{tag}..x\"@{far}")],
        ),
        (
            true,
            format!("ok-{tag}@far0..test"),
            vec![format!("ok-{tag}@far0..test")],
        ),
    ]);
    Recipient {
        field: field(dice),
        written,
        meant,
        is_sloppy,
    }
}
