//! The obligations to report a security incident, and their deadlines.

use std::time::Duration;

/// An obligation to report an incident.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NotificationDuty {
    /// Notify the data protection authority, under article 33 of the GDPR.
    Gdpr,
    /// Notify the affected individuals and the department of health, under 45 CFR 164.404 and 408.
    Hipaa,
    /// Notify the Moroccan data protection authority. This is voluntary, as the law does not require it.
    Cndp,
    /// To customers, as required by contract.
    Contract,
}

impl NotificationDuty {
    /// All duties.
    pub const ALL: [Self; 4] = [Self::Gdpr, Self::Hipaa, Self::Cndp, Self::Contract];

    /// Returns the duty's name in commands, metrics and audit leaves.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Gdpr => "gdpr",
            Self::Hipaa => "hipaa",
            Self::Cndp => "cndp",
            Self::Contract => "contract",
        }
    }

    /// Returns the time allowed for the notification, if it is fixed.
    #[must_use]
    pub const fn notification_period(self) -> Option<Duration> {
        match self {
            Self::Gdpr | Self::Cndp => Some(Duration::from_hours(72)),
            Self::Hipaa => Some(Duration::from_hours(60 * 24)),
            Self::Contract => None,
        }
    }

    /// Looks up a duty by name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|duty| duty.name() == name)
    }
}
