//! Decides which features are enabled, from `--feature-gates` and the defaults.

use trilith_gocompat::parse_bool;

use super::flags::{Flags, Note};
use super::table::{Row, gates};

fn is_alpha(gate: &Row) -> bool {
    gate.name == "AllAlpha" || gate.group == "Feature gate (Alpha)"
}

impl Flags {
    /// All feature gates: name, stage, and whether it is enabled.
    pub(super) fn gates(&self) -> Vec<(&'static str, &'static str, bool)> {
        let stage = |gate| if is_alpha(gate) { "ALPHA" } else { "BETA" };
        gates().map(|gate| (gate.name, stage(gate), self.is_enabled(gate))).collect()
    }

    /// Whether a feature gate is enabled.
    pub(super) fn gate(&self, name: &str) -> bool {
        gates().find(|gate| gate.name == name).is_some_and(|gate| self.is_enabled(gate))
    }

    fn is_enabled(&self, gate: &Row) -> bool {
        self.setting_of(gate).unwrap_or(gate.default == "true")
    }

    /// The setting of the gate itself takes precedence over that of its whole stage (AllAlpha or AllBeta).
    fn setting_of(&self, gate: &Row) -> Option<bool> {
        let all = if is_alpha(gate) { "AllAlpha" } else { "AllBeta" };
        self.gate_setting(gate.name).or_else(|| self.gate_setting(all))
    }

    /// The last setting for a name, if there is one.
    pub(super) fn gate_setting(&self, name: &str) -> Option<bool> {
        let mut settings =
            self.string("feature-gates").rsplit(',').filter_map(|setting| setting.split_once('='));
        settings.find(|(gate, _)| gate.trim() == name).and_then(|(_, value)| parse_bool(value.trim()).ok())
    }

    /// The gates that are set, by name or by stage, in the form of the flag and sorted.
    pub(super) fn gate_settings(&self) -> String {
        let mut settings: Vec<String> =
            gates().filter_map(|gate| Some(format!("{}={}", gate.name, self.setting_of(gate)?))).collect();
        settings.sort();
        settings.join(",")
    }

    /// Adds a note for each gate that differs from its default and has no effect in Trilith.
    pub(super) fn note_gates(&mut self) {
        let changed = gates().filter(|gate| !gate.no_effect.is_empty());
        let changed = changed.filter(|gate| self.is_enabled(gate) != (gate.default == "true"));
        let notes: Vec<Note> =
            changed.map(|gate| Note::NoEffect { name: gate.name, reason: gate.no_effect }).collect();
        self.notes.extend(notes);
    }
}
