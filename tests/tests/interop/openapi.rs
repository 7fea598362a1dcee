//! Schemathesis generates requests from the OpenAPI document that the relay serves, and compares
//! the responses with it. Its settings are in `tests/clients/api/schemathesis.toml`.

use anyhow::ensure;
use harness::child::run;
use harness::clients::{fetch_client_libraries, mail_client_sources_dir};

use super::api_relay::{API_URL, python, with_api_relay};

#[test]
#[ignore = "needs pip and the package python3-dkim"]
fn schemathesis_finds_no_server_error_and_no_mismatch() {
    let Some(libraries) = fetch_client_libraries("python-sdks").unwrap() else {
        return;
    };
    with_api_relay(|api| {
        let report = run(api
            .client_command(&python(), &libraries)
            .args(["-m", "schemathesis.cli", "--no-color", "--config-file"])
            .arg(mail_client_sources_dir().join("api/schemathesis.toml"))
            .args(["run", &format!("{API_URL}/v1/openapi.json")])
            .env("API_KEY", &api.key.bearer))?;
        println!("{report}");
        // The run must get past validation, or it has tested only refusals.
        api.take_message()?;
        ensure!(
            !api.relay.read_log().contains("panicked"),
            "the relay panicked"
        );
        Ok(())
    });
}
