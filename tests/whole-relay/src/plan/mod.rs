//! Draws the steps of a run. They do not depend on the configuration, which may refuse them.

mod addresses;
mod draw_mail;
mod mail;

use crate::dice::{Dice, Recipe};
use crate::names::{FAR_DOMAINS, MX_HOSTS, TENANTS};
use crate::world::{Manner, Quirk};

pub use mail::{Api, Client, Field, Mail, Purpose, Recipient, Way};

/// Number of draws in a run. Some of them yield several steps.
pub const DRAWS: usize = 56;

/// One action of a client, a next hop or an administrator.
#[derive(Clone, Debug)]
pub enum Step {
    /// One request. Only a batch has several messages.
    Send(Vec<Mail>),
    /// Next hops send their late bounces, complaints and automatic replies.
    React,
    /// The stranger uses what it has received, with dice of this label.
    Reuse(String),
    /// Retries all deferred mail.
    Retry,
    Reconfigure,
    Kill,
    Pause(&'static str),
    Resume(&'static str),
    /// The administrator holds the message with this mark.
    Hold(String),
    Release,
    /// The administrator drops the message with this mark.
    Drop(String),
    /// A tenant looks up and cancels the message with this mark, which may be another tenant's.
    Cancel(String, &'static str),
    /// A tenant suppresses [`crate::names::BANNED`].
    Suppress(&'static str),
    /// Moves the relay to a new data directory by backup and restore. These messages arrive before
    /// the last command of the restore.
    Restore(Vec<Mail>),
}

/// Draws the steps of a run.
pub fn draw(recipe: &Recipe) -> Vec<Step> {
    let mut steps = Vec::new();
    for number in 0..DRAWS {
        if let Some(mut dice) = recipe.part(&format!("step{number:02}"), 100) {
            steps.extend(draw_steps(recipe, &mut dice, number));
        }
    }
    let mut closing = |label: &str, percent, draw: &dyn Fn(&mut Dice) -> Step| {
        steps.extend(recipe.part(label, percent).map(|mut dice| draw(&mut dice)));
    };
    closing("step90", 100, &|_| Step::Reuse("first".into()));
    closing("step91", 25, &|dice| {
        Step::Restore(draw_mail::early(dice, 91))
    });
    closing("step92", 100, &|_| Step::React);
    closing("step93", 100, &|_| Step::Reuse("second".into()));
    steps
}

/// Draws a destination, preferably one whose quirk shows when messages follow each other closely.
fn backlog_domain(recipe: &Recipe, dice: &mut Dice) -> &'static str {
    let mut index = 0;
    for _ in 0..3 {
        index = dice.below(FAR_DOMAINS.len());
        let quirk = Manner::draw(recipe, MX_HOSTS[index]).quirk;
        if matches!(
            quirk,
            Quirk::SurplusReply | Quirk::LateSurplusReply | Quirk::DislikesEarlyCommands
        ) {
            break;
        }
    }
    FAR_DOMAINS[index]
}

fn draw_steps(recipe: &Recipe, dice: &mut Dice, number: usize) -> Vec<Step> {
    let one = |mail| vec![Step::Send(vec![mail])];
    match dice.below(100) {
        0..14 => one(draw_mail::ordinary(dice, number, 0)),
        14..44 => vec![Step::Send(draw_mail::submitted(dice, number))],
        44..52 => one(draw_mail::local(dice, number)),
        52..60 => one(draw_mail::inbound(dice, number, Client::Outsider)),
        60..73 => one(draw_mail::inbound(dice, number, Client::Stranger)),
        73..81 => {
            let (first, second) = draw_mail::repeated(dice, number);
            vec![Step::Send(first), Step::Send(second)]
        }
        81..85 => {
            let domain = backlog_domain(recipe, dice);
            let backlog = draw_mail::backlog(dice, number, domain)
                .into_iter()
                .flat_map(one);
            let mut steps = vec![Step::Pause(domain)];
            steps.extend(backlog);
            steps.extend(dice.chance(30).then_some(Step::Reconfigure));
            steps.push(Step::Resume(domain));
            steps.extend(dice.chance(20).then_some(Step::Kill));
            steps
        }
        85..91 => {
            let mail = draw_mail::lingering(dice, number);
            let (mark, owner) = (
                mail.mark.clone(),
                mail.client.tenant().unwrap_or(TENANTS[0]),
            );
            let command = match dice.below(6) {
                0 => Step::Hold(mark),
                1 => Step::Drop(mark),
                2 => Step::Cancel(mark, dice.pick(&TENANTS)),
                _ => Step::Cancel(mark, owner),
            };
            vec![Step::Send(vec![mail]), command]
        }
        91 => vec![Step::Kill],
        92 | 93 => vec![Step::Reconfigure],
        94 => vec![Step::Release],
        95 | 96 => vec![Step::Suppress(dice.pick(&TENANTS))],
        97 => vec![Step::React],
        _ => vec![Step::Retry],
    }
}
