//! How far a durable node is in an upgrade, as it announces on the bus.

/// A node's stages in the upgrade to release 1.0, and in the one from it.
pub type UpgradeStages = [UpgradeStage; 2];

/// The discriminant is the value on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UpgradeStage {
    /// The node runs a release from before this upgrade.
    #[default]
    Old = 0,
    /// The node started with an empty directory, and has neither founded nor joined a system.
    New = 1,
    /// The node uses only the formats of the previous release.
    Reversible = 2,
    /// The node uses the current formats, because its system has never needed older ones.
    Installed = 3,
    /// The node uses the current formats, because its upgrade was finalized.
    Finalized = 4,
}

impl UpgradeStage {
    pub(crate) fn of_byte(byte: u8) -> UpgradeStage {
        match byte {
            0 => UpgradeStage::Old,
            1 => UpgradeStage::New,
            2 => UpgradeStage::Reversible,
            4 => UpgradeStage::Finalized,
            // The stages of later releases imply the current formats.
            _ => UpgradeStage::Installed,
        }
    }

    /// Returns whether the node uses the current formats.
    pub fn is_final(self) -> bool {
        matches!(self, UpgradeStage::Installed | UpgradeStage::Finalized)
    }
}
