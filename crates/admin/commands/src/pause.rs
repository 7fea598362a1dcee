//! `postroad pause` and `postroad resume`.

use admin_client::connect;
use admin_client::pauses::{pause_from_selector, pause_key, pause_request, request_pause};
use events::text::{format_future_time, non_empty_or};
use proto::v1::{ManualPause, PauseRequest, PauseResponse};
use serde_json::{Value, json};
use settings::Output;
use settings::pacing::{Pause, Resume};
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::{sanitize_for_terminal, table_with_optional_column};
use util::clock::unix_ms;

use crate::names::{self, MailSelection};

const PAUSED_MAIL_EXPIRY_NOTE: &str = "New mail is still accepted during a pause, and paused mail still expires (spec.retry.giveUpAfterHours in the RelayCluster).\n";

/// Runs `postroad pause`: pauses delivery of the selected mail, or lists the pauses if nothing is
/// selected.
///
/// # Errors
/// Exit code 2 for `--for` or `--reason` without a selection.
pub async fn pause(settings: Pause) -> Result<(), Failure> {
    let request = pause_request(&settings);
    let chosen = request.pause.clone();
    if chosen.is_none() && (settings.for_ms.is_some() || settings.reason.is_some()) {
        return Err(Failure::usage(
            "specify which mail to pause: a provider or domain, --tenant, --class or --source",
        ));
    }
    let client = connect(&settings.connection)?;
    let answer = request_pause(&client, request).await?;
    let selection = MailSelection {
        tenant: settings.selector.tenant.as_deref(),
        classes: settings.selector.class.as_slice(),
        provider: settings.selector.provider.as_deref(),
        destination: None,
    };
    names::warn_about_unknown_names(&client, selection).await;
    if let Some(pause) = chosen.as_ref().filter(|one| !one.source_address.is_empty()) {
        names::warn_about_unknown_source(&client, &pause.source_address).await;
    }
    match (settings.output, chosen) {
        (Output::Json, _) => print_json(&to_json(&answer)),
        (Output::Table, None) => print!("{}", format_pause_table(&answer.pauses, unix_ms())),
        (Output::Table, Some(pause)) => print!("{}", describe_pause(&pause, &answer, unix_ms())),
    }
    Ok(())
}

/// Ends a pause.
///
/// # Errors
/// Exit code 2 without a selection.
pub async fn resume(settings: Resume) -> Result<(), Failure> {
    let pause = pause_from_selector(&settings.selector).ok_or_else(|| {
        Failure::usage(
            "specify which pause to end: repeat the provider or domain, --tenant, --class and \
             --source that you passed to `postroad pause`; run `postroad pause` to list the active \
             pauses",
        )
    })?;
    let request = PauseRequest {
        pause: Some(pause.clone()),
        for_ms: 0,
        resume: true,
    };
    let answer = request_pause(&connect(&settings.connection)?, request).await?;
    match settings.output {
        Output::Json => print_json(&to_json(&answer)),
        Output::Table => print!("{}", describe_resume(&pause, &answer, unix_ms())),
    }
    Ok(())
}

/// Describes the paused mail, like `mail to gmail of tenant shop in class bulk`.
fn describe_paused_mail(pause: &ManualPause) -> String {
    let mut text = "mail".to_owned();
    for (words, name) in ["to", "from tenant", "in class", "from the address"]
        .into_iter()
        .zip(pause_key(pause))
    {
        if !name.is_empty() {
            text += &format!(" {words} {}", sanitize_for_terminal(name));
        }
    }
    text
}

fn until(pause: &ManualPause, now: u64) -> String {
    match pause.until_ms {
        0 => "resumed".into(),
        at => format_future_time(at, now),
    }
}

fn describe_pause(requested: &ManualPause, answer: &PauseResponse, now: u64) -> String {
    let description = describe_paused_mail(requested);
    match answer
        .pauses
        .iter()
        .find(|one| pause_key(one) == pause_key(requested))
    {
        Some(pause) => format!(
            "pause: {description} is paused until {}\n{PAUSED_MAIL_EXPIRY_NOTE}",
            until(pause, now)
        ),
        None => format!("pause: the pause on {description} has already ended\n"),
    }
}

fn describe_resume(requested: &ManualPause, answer: &PauseResponse, now: u64) -> String {
    let (description, left) = (
        describe_paused_mail(requested),
        format_pause_table(&answer.pauses, now),
    );
    match (answer.changed, answer.pauses.is_empty()) {
        (true, true) => format!("resume: removed the pause on {description}\n"),
        (true, false) => {
            format!("resume: removed the pause on {description}; remaining pauses:\n{left}")
        }
        (false, true) => format!("resume: nothing changed because {left}"),
        (false, false) => format!(
            "resume: nothing changed because no pause exactly matches {description}; specify \
             exactly the provider or domain, tenant, class and source of one of these pauses:\n{left}"
        ),
    }
}

fn format_pause_table(pauses: &[ManualPause], now: u64) -> String {
    if pauses.is_empty() {
        return "nothing is paused\n".into();
    }
    let row = |pause: &ManualPause| {
        let mut row = pause_key(pause)
            .map(|name| sanitize_for_terminal(non_empty_or(name, "*")))
            .to_vec();
        row.extend([
            until(pause, now),
            sanitize_for_terminal(&pause.actor),
            sanitize_for_terminal(&pause.reason),
        ]);
        row
    };
    let rows: Vec<Vec<String>> = pauses.iter().map(row).collect();
    let heading = [
        "PROVIDER", "TENANT", "CLASS", "SOURCE", "UNTIL", "BY", "REASON",
    ];
    table_with_optional_column(&heading, rows, "SOURCE", "*")
}

fn to_json(answer: &PauseResponse) -> Value {
    let one = |pause: &ManualPause| {
        let until_ms = (pause.until_ms > 0).then_some(pause.until_ms);
        json!({
            "provider": pause.provider, "tenant": pause.tenant, "class": pause.class, "until_ms": until_ms,
            "source": pause.source_address, "actor": pause.actor, "reason": pause.reason,
        })
    };
    let pauses: Vec<Value> = answer.pauses.iter().map(one).collect();
    json!({ "changed": answer.changed, "pauses": pauses })
}

#[cfg(test)]
mod tests {
    use settings::pacing::Selector;

    use super::*;

    fn gmail_pause(tenant: &str, until_ms: u64) -> ManualPause {
        ManualPause {
            provider: "gmail".into(),
            tenant: tenant.into(),
            until_ms,
            actor: "eve".into(),
            reason: "block\x1b[2J".into(),
            ..ManualPause::default()
        }
    }

    fn pause_response(changed: bool, pauses: Vec<ManualPause>) -> PauseResponse {
        PauseResponse {
            changed,
            pauses,
            ..PauseResponse::default()
        }
    }

    #[test]
    fn any_one_field_selects_mail() {
        let of_class = |class: Option<&str>| {
            pause_from_selector(&Selector {
                provider: None,
                tenant: None,
                class: class.map(str::to_owned),
                source: None,
            })
        };
        assert_eq!(of_class(None), None);
        assert_eq!(
            describe_paused_mail(&of_class(Some("bulk")).unwrap()),
            "mail in class bulk"
        );
    }

    #[test]
    fn pause_output_shows_end_time_and_expiry_note() {
        let both = pause_response(
            true,
            vec![gmail_pause("", 0), gmail_pause("shop", 3_600_000)],
        );
        let text = describe_pause(&gmail_pause("shop", 0), &both, 0);
        let first = "pause: mail to gmail from tenant shop is paused until 1970-01-01T01:00:00Z (in 1h 0m)\n";
        assert!(
            text.starts_with(first) && text.contains("still expires"),
            "{text}"
        );
        assert!(
            describe_pause(&gmail_pause("", 0), &both, 0).contains("is paused until resumed\n")
        );
        assert_eq!(to_json(&both)["pauses"][0]["until_ms"], Value::Null);
        assert_eq!(to_json(&both)["pauses"][1]["until_ms"], 3_600_000);
    }

    #[test]
    fn list_shows_wildcards_and_escapes_control_characters() {
        assert_eq!(
            format_pause_table(&[gmail_pause("", 0)], 0),
            "PROVIDER  TENANT  CLASS  UNTIL    BY   REASON\ngmail     *       *      resumed  eve  block?[2J\n"
        );
        let of_source = ManualPause {
            source_address: "192.0.2.1".into(),
            ..gmail_pause("", 0)
        };
        let text = format_pause_table(&[gmail_pause("", 0), of_source], 0);
        assert!(
            text.contains("CLASS  SOURCE") && text.contains("*      192.0.2.1  resumed"),
            "{text}"
        );
    }

    #[test]
    fn resume_output_shows_change_and_remaining_pauses() {
        let output_for = |changed, pauses| {
            describe_resume(&gmail_pause("", 0), &pause_response(changed, pauses), 0)
        };
        assert_eq!(
            output_for(true, vec![]),
            "resume: removed the pause on mail to gmail\n"
        );
        assert_eq!(
            output_for(false, vec![]),
            "resume: nothing changed because nothing is paused\n"
        );
        for changed in [true, false] {
            let text = output_for(changed, vec![gmail_pause("shop", 0)]);
            assert_eq!(text.contains("nothing changed"), !changed, "{text}");
            assert!(text.contains("\ngmail     shop"), "{text}");
        }
    }
}
