//! The host names that a process may use in SMTP.

use resource::{ProcessHostnames, parse_hostname};
use terminal::Failure;

/// Returns the name that the kernel has for this machine.
pub fn machine_host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// Returns the candidates for this process's SMTP name: the configured name and the machine's.
pub fn process_hostnames(given: Option<&str>) -> Result<ProcessHostnames, Failure> {
    let given = parse_hostname(given.unwrap_or_default());
    let given = given.map_err(|error| Failure::usage(format!("invalid --hostname: {error}")))?;
    Ok(ProcessHostnames {
        given: given.map(Into::into),
        // An invalid host name counts as none.
        machine: parse_hostname(&machine_host_name())
            .ok()
            .flatten()
            .map(Into::into),
    })
}

/// Returns the SMTP host name that a command uses.
pub fn smtp_hostname(given: Option<&str>) -> Result<message::Domain, Failure> {
    let name = process_hostnames(given)?;
    message::Domain::parse(name.for_queue(None).name).map_err(Failure::failed)
}
