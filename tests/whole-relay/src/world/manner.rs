//! How next hops behave. The host decides the style of the dialogue, and the start of a recipient's
//! local part decides that recipient's fate.
//!
//! | mailbox | the next hop |
//! |---|---|
//! | `ok-` | takes the message |
//! | `grey-` | defers the first attempt |
//! | `never-` | defers every attempt |
//! | `spam-` | refuses the content |
//! | `cut-` | closes the connection in the first attempt |
//! | `mute-` | takes the message, but loses its first reply |
//! | `late-`, `away-`, `moan-` | takes it, and later bounces, replies or complains |
//! | any other | refuses the recipient |

use crate::dice::{Dice, Recipe};
use crate::names::{LMTP_HOST, POSTMASTER_HOST, normalize};

/// Draws the start of a local part.
pub fn mailbox_kind(dice: &mut Dice) -> &'static str {
    match dice.below(40) {
        0..8 => "no",
        8..11 => "grey",
        11 => "never",
        12 | 13 => "spam",
        14 => "cut",
        15 => "mute",
        16..19 => "late",
        19..21 => "away",
        21 => "moan",
        _ => "ok",
    }
}

/// Returns the start of an address's local part.
pub fn kind(address: &str) -> String {
    normalize(address)
        .split('-')
        .next()
        .unwrap_or_default()
        .to_owned()
}

/// Whether next hops accept this recipient, at the latest in the second attempt.
pub fn accepts_recipient(address: &str) -> bool {
    ["ok", "grey", "cut", "spam", "mute", "late", "away", "moan"].contains(&kind(address).as_str())
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Quirk {
    #[default]
    None,
    /// Sends two replies to the content, in one packet.
    SurplusReply,
    /// Sends a second reply to the content before its reply to the next command.
    LateSurplusReply,
    /// Takes its time over the content, and answers in several lines.
    Slow,
    /// Refuses a client that sends a command before it has read the reply to the content.
    DislikesEarlyCommands,
    /// Closes the connection after each message.
    OneMessage,
    /// Takes one recipient in each transaction.
    OneRecipient,
    /// Refuses the null sender.
    NoNullSender,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Manner {
    pub pipelining: bool,
    pub chunking: bool,
    /// Offers DSN, 8BITMIME and SMTPUTF8.
    pub modern: bool,
    pub lmtp: bool,
    pub quirk: Quirk,
}

impl Manner {
    pub fn draw(recipe: &Recipe, host: &str) -> Manner {
        let plain = Manner {
            modern: true,
            lmtp: host == LMTP_HOST,
            ..Manner::default()
        };
        if host == POSTMASTER_HOST || plain.lmtp {
            return Manner {
                pipelining: true,
                ..plain
            };
        }
        let Some(mut dice) = recipe.part(&format!("hop.{host}"), 85) else {
            return plain;
        };
        let quirk = match dice.below(16) {
            0..3 => Quirk::SurplusReply,
            3 | 4 => Quirk::LateSurplusReply,
            5 | 6 => Quirk::DislikesEarlyCommands,
            7 => Quirk::Slow,
            8 => Quirk::OneMessage,
            9 => Quirk::OneRecipient,
            10 => Quirk::NoNullSender,
            _ => Quirk::None,
        };
        Manner {
            pipelining: dice.chance(75),
            // Without the 354 reply, no client could notice that the replies are out of step.
            chunking: dice.chance(65) && quirk != Quirk::LateSurplusReply,
            modern: dice.chance(80),
            lmtp: false,
            quirk,
        }
    }
}
