// What the scenarios share. One of them is appended to this file, and calls `scenario`.
const assert = require('node:assert/strict');
const { execFileSync, spawn, spawnSync } = require('node:child_process');
const { once } = require('node:events');
const fs = require('node:fs');
const { createInterface } = require('node:readline');
const { Client } = require('@modelcontextprotocol/sdk/client/index.js');
const { StdioClientTransport } = require('@modelcontextprotocol/sdk/client/stdio.js');
const { StreamableHTTPClientTransport } = require('@modelcontextprotocol/sdk/client/streamableHttp.js');
const { ListRootsRequestSchema } = require('@modelcontextprotocol/sdk/types.js');

// VOLUME is the server's mount point, or its data directory if it has no mount.
const { PROGRAM, SERVER, VOLUME } = process.env;
const LOCAL = ['--mount', VOLUME];
const REMOTE = ['--server', SERVER];
const cleanups = [];

// Runs a command of the volume's owner.
const owner = (...words) => execFileSync(PROGRAM, [...LOCAL, ...words], { encoding: 'utf8', stdio: 'pipe' }).trim();

// Runs a command that must fail, and returns its message.
function refusal(words, env = {}) {
  const { status, stderr } = spawnSync(PROGRAM, words, { encoding: 'utf8', input: '', env: { ...process.env, ...env } });
  assert.ok(status > 0, `${words} succeeded`);
  return stderr;
}

// Connects a client. `roots` returns the paths that it announces, if it is given.
async function connect(transport, roots) {
  const client = new Client({ name: 'test', version: '1' }, { capabilities: roots ? { roots: { listChanged: true } } : {} });
  if (roots) {
    client.setRequestHandler(ListRootsRequestSchema, () => ({ roots: roots().map((path) => ({ uri: `file://${path}` })) }));
  }
  cleanups.push(() => client.close());
  await client.connect(transport);
  // From now on, the client validates each result against its tool's schema.
  client.tools = (await client.listTools()).tools;
  client.call = (name, args = {}) => client.callTool({ name, arguments: args });
  const expecting = (isError) => async (name, args) => {
    const result = await client.call(name, args);
    assert.equal(Boolean(result.isError), isError, `${name} ${JSON.stringify(args)}: ${result.content[0].text}`);
    return result.content[0].text;
  };
  return Object.assign(client, { ok: expecting(false), fails: expecting(true) });
}

const stdio = (words, env) => new StdioClientTransport({ command: PROGRAM, args: ['mcp', ...words], env });
const http = (url, token) =>
  new StreamableHTTPClientTransport(url, { requestInit: { headers: { authorization: `Bearer ${token}` } } });

// Starts `mcp --http`, and returns its URL.
async function listen(words) {
  const child = spawn(PROGRAM, ['mcp', '--http', '0', ...words], { stdio: ['ignore', 'pipe', 'inherit'] });
  const exited = once(child, 'exit');
  cleanups.push(() => (child.kill(), exited));
  for await (const line of createInterface(child.stdout)) return new URL(line.replace('listening on ', ''));
  throw new Error('mcp --http did not start');
}

async function scenario(body) {
  let failure;
  await body().catch((error) => (failure = error));
  for (const cleanup of cleanups.reverse()) await cleanup();
  if (failure) console.error(failure.stack.split('\n').filter((line) => !line.includes('node:')).join('\n'));
  process.exit(failure ? 1 : 0);
}
