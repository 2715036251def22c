//! Tests the guarantees of the store on both backends.

mod batch;
mod checkpoint;
mod crash;
mod damage;
mod deleted;
mod files;
mod full;
mod group;
mod mirror;
mod power;
mod reclaim;
mod tables;
