//! Tests of the command `fulcrum`. They form one program, because each further program costs build time.

mod backup;
mod backup_trouble;
mod encryption;
mod end_to_end;
mod records;
mod replay;
mod support;
