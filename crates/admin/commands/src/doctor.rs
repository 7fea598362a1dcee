//! `postroad doctor`: checks the DNS records of a domain and of the relay's addresses, using the
//! `doctor` crate.

mod display;
mod flags;
mod message;

use ::doctor::Verdict;
use dns::Resolver;
use settings::Output;
use terminal::Failure;
use terminal::out::print_json;

use admin_client::dns_check::new_doctor;
use settings::Doctor as Args;

/// Runs the checks and prints the findings.
///
/// # Errors
/// Exit code 1 if a check fails, otherwise 3 if a lookup got no response. Exit code 2 for an
/// invalid name.
pub async fn run(args: Args) -> Result<(), Failure> {
    if let Some(path) = &args.message {
        return message::run(path, &args).await;
    }
    let (subject, declared_servers) = flags::check_target_from_args(&args)?;
    let servers = if args.resolver.is_empty() {
        &declared_servers
    } else {
        &args.resolver
    };
    let resolver = if servers.is_empty() {
        Resolver::from_system_config()
    } else {
        Resolver::with_name_servers(servers).map_err(Failure::failed)?
    };
    let doctor = new_doctor(resolver, args.tls_ca.as_deref())?;
    let findings = doctor.run_checks(&subject).await;
    let verdicts = || findings.iter().map(|finding| finding.verdict);
    let worst = verdicts().max().unwrap_or(Verdict::Pass);
    match args.output {
        Output::Json => print_json(&display::findings_to_json(
            &subject.domain,
            worst,
            &findings,
        )),
        Output::Table => print!("{}", display::text(&findings)),
    }
    let count = verdicts().filter(|verdict| *verdict == worst).count();
    let summary = format!(
        "{count} of {} checks for {}",
        findings.len(),
        subject.domain
    );
    match worst {
        Verdict::Pass | Verdict::Warn => Ok(()),
        Verdict::Fail => Err(Failure::Failed(format!(
            "{summary} failed; apply the suggested fixes"
        ))),
        Verdict::Unknown => Err(Failure::Unreachable(format!(
            "{summary} could not be completed because a server did not respond; try again, or use a different DNS server with --resolver"
        ))),
    }
}
