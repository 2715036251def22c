// The caller's OpenTelemetry span. Every version 1 of `@opentelemetry/api` shares its context manager through a global
// symbol, so the package needs no dependency on it.

const API = Symbol.for('opentelemetry.js.api.1');
const SPAN = Symbol.for('OpenTelemetry Context Key SPAN');
const SAMPLED = 1;

interface SpanContext {
  traceId: string;
  spanId: string;
  traceFlags: number;
}

interface Context {
  getValue(key: symbol): { spanContext(): SpanContext } | undefined;
  deleteValue(key: symbol): Context;
}

interface ContextManager {
  active(): Context;
  with<T>(context: Context, work: () => T): T;
}

const contextManager = () => (globalThis as { [API]?: { context?: ContextManager } })[API]?.context;

function recordedSpan(): SpanContext | undefined {
  const span = contextManager()?.active().getValue(SPAN)?.spanContext();
  return span && span.traceFlags & SAMPLED ? span : undefined;
}

/** The header `traceparent` of a call. */
export function traceparent(): string | undefined {
  const span = recordedSpan();
  return span && `00-${span.traceId}-${span.spanId}-01`;
}

/** The field `trace` of an operation in a pipeline. */
export function traceBytes(): Buffer | undefined {
  const span = recordedSpan();
  return span && Buffer.from(`${span.traceId}${span.spanId}01`, 'hex');
}

/** Starts background work, which would otherwise extend the caller's trace without end. */
export function outsideTrace<T>(work: () => T): T {
  const manager = contextManager();
  return manager ? manager.with(manager.active().deleteValue(SPAN), work) : work();
}
