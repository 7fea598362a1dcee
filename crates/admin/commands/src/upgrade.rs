//! `postroad upgrade`: controls the switch to a new storage format, and so whether a rollback is
//! possible.

use admin_client::connect;
use proto::v1;
use settings::UpgradeAction;
use terminal::Failure;

/// Performs the upgrade action, if any, and prints the status.
pub async fn run(settings: settings::Upgrade) -> Result<(), Failure> {
    let action = match settings.action {
        None => v1::UpgradeAction::Unspecified,
        Some(UpgradeAction::Hold) => v1::UpgradeAction::Hold,
        Some(UpgradeAction::Finish) => v1::UpgradeAction::Finish,
        Some(UpgradeAction::Resume) => v1::UpgradeAction::Resume,
    };
    let client = connect(&settings.connection)?;
    println!(
        "{}",
        client.admin_client().control_format_upgrade(action).await?
    );
    Ok(())
}
