//! `fulcrum locks`: lists the locks that are held in a keyspace.

use crate::args::LocksArgs;
use crate::context::{CommandResult, Context};
use crate::exit::OrFail;
use crate::key::{key_fields, show_key};
use crate::render::{Table, bytes_field, span};
use crate::value::Encoding;
use fulcrum_api::wire::types::millis;
use fulcrum_client::HeldLock;
use serde_json::{Value, json};

pub(crate) async fn run(context: &Context, args: &LocksArgs) -> CommandResult {
    let (keyspace, _) = context.keyspace(&args.keyspace).await?;
    let locks = keyspace.locks().await.or_fail(format!("cannot list the locks of '{}'", args.keyspace))?;
    let values = args.encoding.encoding();

    let mut table = Table::new(&[]).whole("lock").whole("holder").right(&["age", "token"]).left(&["value"]);
    for HeldLock { name, holder, value, token, age } in &locks {
        table.row([show_key(name), holder.clone(), span(*age), token.0.to_string(), values.visible(value)]);
    }
    let text = if locks.is_empty() { "no lock is held\n".to_owned() } else { table.render(context.paint) };
    context.show(json!({"locks": Vec::from_iter(locks.iter().map(|lock| as_json(lock, values)))}), text)
}

fn as_json(lock: &HeldLock, values: Encoding) -> Value {
    let mut object = json!({"holder": lock.holder, "age_ms": millis(lock.age), "token": lock.token});
    key_fields(&mut object, &lock.name);
    bytes_field(&mut object, "value", &lock.value, values);
    object
}
