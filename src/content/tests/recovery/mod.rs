//! Kills, power cuts and WAL replay.

mod crash;
mod damaged;
mod journal;
