//! Converts `smtpd_milters` and `non_smtpd_milters` (MILTER_README).

use serde_json::json;

use super::output::{EDGE_POOL, Output};
use crate::input::Postfix;
use crate::input::syntax::{assignment, parse_seconds, split_list, unbrace};

const FOR_SMTP: &str = "smtpd_milters";
const FOR_SENDMAIL: &str = "non_smtpd_milters";
/// The longest `timeoutSeconds`, which is also Postfix's default.
const TIMEOUT_SECONDS_MAX: u64 = 300;

pub(super) fn declare_milters(postfix: &Postfix<'_>, output: &mut Output) {
    let (main, report) = (&postfix.main, &postfix.report);
    let (for_smtp, for_sendmail) = (main.list(FOR_SMTP), main.list(FOR_SENDMAIL));
    if for_smtp.iter().any(|one| !for_sendmail.contains(one)) {
        report.differs(FOR_SMTP, "these milters also see mail from sendmail");
    }
    let only_sendmail = for_sendmail.iter().filter(|one| !for_smtp.contains(one));
    let all = for_smtp.iter().map(|one| (FOR_SMTP, one));
    for (number, (setting, item)) in (1..).zip(all.chain(only_sendmail.map(|x| (FOR_SENDMAIL, x))))
    {
        // `{ address, name = value, ... }` sets options for one milter.
        let (address, options) = unbrace(item)
            .split_once([',', ' ', '\t'])
            .unwrap_or((unbrace(item), ""));
        let options = options.replace(" =", "=").replace("= ", "=");
        let options = split_list(&options);
        let option = |name: &str| {
            let mut all = options.iter().filter_map(|one| assignment(unbrace(one)));
            let own = all.find(|(key, _)| *key == name);
            own.map_or(main.get(&format!("milter_{name}")), |(_, value)| value)
        };
        let address = match address.split_once(':') {
            Some(("inet", host_and_port)) => host_and_port.to_owned(),
            Some(("unix" | "local", path)) => {
                let root = main.get("queue_directory");
                let path = if path.starts_with('/') {
                    path.to_owned()
                } else {
                    format!("{root}/{path}")
                };
                let text = format!(
                    "the user of Postroad needs access to {path}; if Postfix runs in a chroot, \
                     check whether the socket is below {root}"
                );
                report.differs(setting, text);
                format!("unix:{path}")
            }
            _ => address.to_owned(),
        };
        let on_failure = match option("default_action").to_lowercase().as_str() {
            "accept" => "Accept",
            "reject" => "Reject",
            "quarantine" => "Hold",
            _ => "Defer",
        };
        let timeout = parse_seconds(option("content_timeout"), 's');
        let mut milter = json!({
            "name": format!("milter-{number}"),
            "address": address,
            "onFailure": on_failure,
            "timeoutSeconds": timeout.unwrap_or(u64::MAX).clamp(1, TIMEOUT_SECONDS_MAX),
        });
        if setting == FOR_SENDMAIL {
            milter["mail"] = json!("Submitted");
            let text = "these milters also see mail from SMTP clients that may relay";
            report.differs(setting, text);
        }
        if let Err(error) = output.push(EDGE_POOL, "milters", milter) {
            report.restriction(setting, error.to_string());
        }
    }
}
