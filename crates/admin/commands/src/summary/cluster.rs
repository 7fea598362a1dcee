//! Describes the settings of a RelayCluster.

use resource::{ClusterSettings, EventSettings, RecipientRestrictions, SuppressionSettings};
use serde_json::{Value, json};

use super::to_strings;
use crate::reputation::thresholds_json;

/// Returns the keys that `check` and `get` have in common.
pub fn cluster_json(cluster: &ClusterSettings) -> Value {
    let rules = &cluster.recipient_restrictions;
    let inbox = rules.catch.as_ref();
    json!({
        "only_to": to_strings(&rules.only_to),
        "redirect_to": rules.redirect_to.as_ref().map(ToString::to_string),
        "catch": inbox.map(|inbox| json!({ "host": inbox.host.to_string(), "port": inbox.port })),
        "resolvers": to_strings(&cluster.resolvers),
        "reputation": cluster.reputation.as_ref().map(thresholds_json),
        "log_addresses": format!("{:?}", cluster.log_addresses),
    })
}

pub fn events_json(events: EventSettings) -> Value {
    json!({ "days": events.days, "max_share": events.max_share_percent })
}

pub fn suppression_json(suppression: SuppressionSettings) -> Value {
    json!({ "automatic": suppression.automatic, "days": suppression.days })
}

/// Describes `spec.delivery`. Returns `None` if delivery is unrestricted.
pub fn describe_restrictions(rules: &RecipientRestrictions) -> Option<String> {
    let which = match &to_strings(&rules.only_to)[..] {
        [] => "all mail".to_owned(),
        only => format!(
            "mail is delivered only to {} (delivery.onlyTo); all other mail",
            only.join(", ")
        ),
    };
    match (&rules.catch, &rules.redirect_to) {
        (Some(inbox), _) => Some(format!(
            "{which} goes to the inbox at {} port {} (delivery.catch)",
            inbox.host, inbox.port
        )),
        (None, Some(to)) => Some(format!(
            "{which} is redirected to {to} (delivery.redirectTo)"
        )),
        (None, None) => (!rules.only_to.is_empty()).then(|| format!("{which} bounces")),
    }
}

#[cfg(test)]
mod tests {
    use crate::summary::directory;

    #[test]
    fn check_shows_effective_recipients() {
        let compile = |delivery: &str| {
            let text = format!(
                "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {{name: c}}\nspec: {{delivery: {{{delivery}}}}}\n"
            );
            resource::compile_dir(vec![("c.yaml".into(), text)]).unwrap()
        };
        let both = "onlyTo: [a.example], redirectTo: qa@b.example";
        for (delivery, expected) in [
            ("", "mail to other domains goes to"),
            (
                "onlyTo: [a.example]",
                "only to a.example (delivery.onlyTo); all other mail bounces",
            ),
            (
                "redirectTo: qa@b.example",
                "all mail is redirected to qa@b.example",
            ),
            (
                "catch: {host: i.example}",
                "all mail goes to the inbox at i.example port 2526",
            ),
            (
                both,
                "a.example (delivery.onlyTo); all other mail is redirected to qa@b.example",
            ),
        ] {
            let lines = directory::summary_lines(&compile(delivery), &[]);
            assert!(lines[1].contains(expected), "{lines:?}");
        }
        let json = directory::summary_json(&compile(both), &[], &[]);
        assert_eq!(json["only_to"][0], "a.example");
        assert_eq!(json["redirect_to"], "qa@b.example");
    }
}
