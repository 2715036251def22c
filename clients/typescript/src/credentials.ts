// The token and the certificates of a client. Files are read when they are needed, so they can change at any time.

import { readFileSync } from 'node:fs';
import { createSecureContext, type SecureContext, type SecureContextOptions } from 'node:tls';
import { invalid } from './wire.js';

/** TLS settings. `ca` verifies the routers. Routers can also require a client certificate with its key. */
export interface TlsOptions extends Pick<SecureContextOptions, 'ca' | 'cert' | 'key' | 'passphrase'> {
  /** Path of the PEM file with `ca`. Each new connection reads the files again. */
  caFile?: string;
  /** Path of the PEM file with `cert`. */
  certFile?: string;
  /** Path of the PEM file with `key`. */
  keyFile?: string;
  /** The name in the routers' certificates. Default: the host in the address. */
  servername?: string;
}

/** How a client authenticates itself and the routers. An option replaces the environment variables that it names. */
export interface SecurityOptions {
  /** An access token, or a function that returns the current one. Default: `tokenFile`, or else `FULCRUM_TOKEN`. */
  token?: string | (() => string);
  /** Path of a file with the token. The client notices a new token within 1 s. Default: `FULCRUM_TOKEN_FILE`. */
  tokenFile?: string;
  /** Allows sending the token to other machines without encryption. */
  tokenInClear?: boolean;
  /**
   * Encrypts all connections. The client never falls back to plain text. Default: the files in `FULCRUM_TLS_CA`,
   * `FULCRUM_TLS_CERT` and `FULCRUM_TLS_KEY`, and the name in `FULCRUM_TLS_SERVER_NAME`.
   */
  tls?: TlsOptions;
}

const SECRET = /fulcrum_\w+_[0-9a-f]{32}|-----BEGIN/;

/** Reads a file of credentials. The error of a missing file would quote a secret that is in place of its path. */
function readText(path: string): string {
  if (SECRET.test(path)) throw new TypeError('a token or PEM text is in place of a path; pass the path of its file');
  return readFileSync(path, 'utf8');
}

/** An empty variable counts as unset. */
export const variable = (name: string): string | undefined => process.env[`FULCRUM_${name}`]?.trim() || undefined;

function tlsFromEnvironment(): TlsOptions | undefined {
  const [caFile, certFile, keyFile, servername] = ['CA', 'CERT', 'KEY', 'SERVER_NAME'].map((name) =>
    variable(`TLS_${name}`),
  );
  return caFile || certFile || keyFile || servername ? { caFile, certFile, keyFile, servername } : undefined;
}

function checkTls(tls: TlsOptions): void {
  for (const name of ['ca', 'cert', 'key'] as const) {
    const pem = tls[name];
    if (pem && tls[`${name}File`]) throw new TypeError(`set either tls.${name} or tls.${name}File`);
    if (typeof pem === 'string' && !pem.includes('-----BEGIN')) {
      throw new TypeError(`tls.${name} must be the contents of a PEM file; pass a path as tls.${name}File`);
    }
  }
  if (Boolean(tls.cert ?? tls.certFile) !== Boolean(tls.key ?? tls.keyFile)) {
    throw new TypeError('a client certificate and its key belong together; set both or neither');
  }
}

function tokenSource({ token, tokenFile }: SecurityOptions): (() => string) | undefined {
  if (token && tokenFile) throw new TypeError('set either token or tokenFile');
  if (token) return typeof token === 'string' ? () => token : token;

  const path = tokenFile ?? variable('TOKEN_FILE');
  if (path) return () => readText(path);

  const text = variable('TOKEN');
  return text ? () => text : undefined;
}

/** The error does not show the text, which can be a secret. */
function checkedToken(text: unknown): string {
  if (typeof text === 'string' && /^[!-~]+$/.test(text.trim())) return text.trim();
  throw new TypeError('expected a string as printed by `fulcrum token create`');
}

function secureContextOf({ ca, cert, key, caFile, certFile, keyFile, passphrase }: TlsOptions): SecureContext {
  const read = (path?: string) => {
    const pem = path && readText(path);
    if (path && !pem?.includes('-----END')) throw new TypeError(`${path} is not a PEM file`);
    return pem;
  };
  return createSecureContext({
    ca: ca ?? read(caFile),
    cert: cert ?? read(certFile),
    key: key ?? read(keyFile),
    passphrase,
    // OpenSSL otherwise trusts an intermediate authority only together with its root.
    allowPartialTrustChain: true,
  });
}

/** Returns a function that loads a value again. It keeps the last value while a file is missing or half written. */
function reloading<T>(what: string, load: () => T): () => T {
  let last: T | undefined;
  return () => {
    try {
      last = load();
    } catch (error) {
      if (last === undefined) throw invalid(`cannot load ${what} (${(error as Error).message}); nothing was sent`);
    }
    return last;
  };
}

export class Credentials {
  readonly tls?: TlsOptions;
  /** Returns the current token. */
  readonly token?: () => string;
  /** Returns the current certificates. */
  readonly secureContext = reloading('the TLS files', () => secureContextOf(this.tls ?? {}));

  constructor(options: SecurityOptions) {
    this.tls = options.tls ?? tlsFromEnvironment();
    if (this.tls) checkTls(this.tls);

    const source = tokenSource(options);
    this.token = source && reloading('the token', () => checkedToken(source()));
  }
}
