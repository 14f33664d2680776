//! Continuous backup and point-in-time restore.
