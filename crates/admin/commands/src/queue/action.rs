//! `postroad queue hold|release|retry|drop`, which share their confirmation prompt and result
//! output.

use std::io::{BufRead, IsTerminal, Write};

use admin_client::actions::{ActionWording, action_wording, recount_marked_items};
use admin_client::{admin_user_name, connect};
use events::OTHER_TENANTS_NOTE;
use proto::v1::{ActResponse, AdminAction, ItemRef, ItemSummary};
use serde_json::json;
use settings::Output;
use terminal::out::print_json;
use terminal::table::{format_size, sanitize_for_terminal};
use terminal::{Failure, ProgressLine};

use super::{find_items, has_other_tenants};

/// Maximum items per action. Larger selections must be split or narrowed.
const ACT_ITEMS_MAX: usize = 1_000_000;

/// Number of queue items processed between updates of the progress line: a few calls to the queue.
const ITEMS_PER_PROGRESS_STEP: usize = 5_000;

/// Maximum destinations named in the confirmation prompt.
const DESTINATIONS_SHOWN_MAX: usize = 3;

/// Finds the items, asks for confirmation, applies the action and prints the result.
///
/// # Errors
/// Exit code 2 without a selection, or if confirmation is needed and there is no terminal.
pub async fn run(action: AdminAction, settings: settings::Action) -> Result<(), Failure> {
    let words = action_wording(action);
    require_filter_or_all(words.verb, settings.filter.has_conditions(), settings.all)?;
    let client = connect(&settings.connection)?;
    let admin = client.admin_client();
    let (items, more) = find_items(&client, &settings.filter, ACT_ITEMS_MAX).await?;
    if more {
        return Err(Failure::Failed(format!(
            "more than {ACT_ITEMS_MAX} items match; use a narrower filter"
        )));
    }
    let other_tenants = has_other_tenants(&client, &settings.filter, &items).await?;
    // A drop is irreversible, so confirm even a single item.
    let confirm_threshold = if action == AdminAction::Drop { 1 } else { 2 };
    if items.len() >= confirm_threshold && !settings.yes {
        confirm(words.verb, &items)?;
    }
    let refs: Vec<ItemRef> = items.iter().filter_map(|item| item.item.clone()).collect();
    let mut progress = ProgressLine::start("Updating items", Some(refs.len()));
    let mut answer = ActResponse::default();
    for step in refs.chunks(ITEMS_PER_PROGRESS_STEP) {
        let part = admin
            .apply_action(action, step.to_vec(), &admin_user_name(), &settings.reason)
            .await?;
        answer.done += part.done;
        answer.marked += part.marked;
        answer.marked_items.extend(part.marked_items);
        answer.missing += part.missing;
        answer.scheduled += part.scheduled;
        progress.advance(step.len());
    }
    drop(progress);
    recount_marked_items(&admin, action, &items, &mut answer).await;
    match settings.output {
        Output::Json => {
            let mut counts =
                json!({ "done": answer.done, "marked": answer.marked, "missing": answer.missing });
            if answer.scheduled > 0 {
                counts["scheduled"] = answer.scheduled.into();
            }
            if other_tenants {
                counts["other_tenants"] = true.into();
            }
            print_json(&counts)
        }
        Output::Table => {
            print!("{}", format_result(&words, &answer));
            if other_tenants {
                println!("note: {OTHER_TENANTS_NOTE}");
            }
        }
    }
    Ok(())
}

/// Requires either a selection or `--all`. Giving both is ambiguous.
fn require_filter_or_all(verb: &str, narrows: bool, all: bool) -> Result<(), Failure> {
    match (narrows, all) {
        (true, false) | (false, true) => Ok(()),
        (false, false) => Err(Failure::usage(format!(
            "specify which items to {verb}: message IDs, a filter, or --all for every item in the queue"
        ))),
        (true, true) => Err(Failure::usage(format!(
            "--all cannot be combined with message IDs or a filter; omit --all to {verb} only the selected items"
        ))),
    }
}

/// Formats the result, one line per outcome.
fn format_result(words: &ActionWording, answer: &ActResponse) -> String {
    let verb = words.verb;
    if [answer.done, answer.marked, answer.missing, answer.scheduled] == [0; 4] {
        return format!(
            "{verb}: 0 item(s) matched; run `postroad queue list` to see the queued items\n"
        );
    }
    let mut text = format!("{verb}: {} item(s) {}\n", answer.done, words.done);
    if answer.marked > 0 {
        let marked = answer.marked;
        text += &format!(
            "{marked} item(s) are currently being delivered; {}\n",
            words.in_delivery
        );
    }
    if answer.missing > 0 {
        text += &format!("{} item(s) were {}\n", answer.missing, words.unaffected);
    }
    if answer.scheduled > 0 {
        let scheduled = answer.scheduled;
        text += &format!("{scheduled} item(s) are scheduled and wait for their send time\n");
    }
    text
}

/// Shows the affected items and asks for confirmation. Fails without a terminal.
fn confirm(verb: &str, items: &[ItemSummary]) -> Result<(), Failure> {
    confirm_description(&confirmation_text(verb, items))
}

/// Asks whether to do what `description` says. Fails without a terminal.
pub fn confirm_description(description: &str) -> Result<(), Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage(format!(
            "this command would {description}; standard input is not a terminal, so confirm with \
             --yes"
        )));
    }
    eprint!("{description}? [y/N] ");
    let _ = std::io::stderr().flush();
    let mut answer = String::new();
    let _ = std::io::stdin().lock().read_line(&mut answer);
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::Failed("cancelled; nothing was changed".into())),
    }
}

fn confirmation_text(verb: &str, items: &[ItemSummary]) -> String {
    let mut destinations: Vec<&str> = items.iter().map(|i| i.destination.as_str()).collect();
    destinations.sort_unstable();
    destinations.dedup();
    let total_bytes: u64 = items.iter().map(|item| item.size).sum();
    let mut named = destinations[..destinations.len().min(DESTINATIONS_SHOWN_MAX)].join(", ");
    if destinations.len() > DESTINATIONS_SHOWN_MAX {
        named += ", …";
    }
    format!(
        "{verb} {} item(s) to {} destination(s) ({}), {}",
        items.len(),
        destinations.len(),
        sanitize_for_terminal(&named),
        format_size(total_bytes)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_exactly_one_of_selection_and_all() {
        assert!(
            require_filter_or_all("drop", true, false).is_ok()
                && require_filter_or_all("drop", false, true).is_ok()
        );
        for (both, text) in [(false, "specify which items to drop"), (true, "omit --all")] {
            let error = require_filter_or_all("drop", both, both)
                .unwrap_err()
                .to_string();
            assert!(error.contains(text), "{error}");
        }
    }

    #[test]
    fn all_actions_use_the_same_result_format() {
        let answer = ActResponse {
            done: 3,
            marked: 2,
            missing: 1,
            scheduled: 4,
            ..ActResponse::default()
        };
        let all = [
            AdminAction::Hold,
            AdminAction::Release,
            AdminAction::Retry,
            AdminAction::Drop,
        ];
        for action in all {
            let words = action_wording(action);
            let text = format_result(&words, &answer);
            let lines: Vec<&str> = text.lines().collect();
            assert!(
                lines[0].starts_with(&format!("{}: 3 item(s) ", words.verb)),
                "{text}"
            );
            assert!(
                lines[1].starts_with("2 item(s) are currently being delivered"),
                "{text}"
            );
            assert!(lines[2].starts_with("1 item(s) were "), "{text}");
            assert!(lines[3].starts_with("4 item(s) are scheduled"), "{text}");
            let none = format_result(&words, &ActResponse::default());
            assert!(none.starts_with(&format!("{}: 0 item(s) matched", words.verb)));
        }
    }
}
