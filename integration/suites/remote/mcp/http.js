// The HTTP transport's authentication and limits, with a local daemon and with a server behind it.
const { request } = require('node:http');

const INITIALIZE = { method: 'initialize', params: { protocolVersion: '2025-06-18', capabilities: {}, clientInfo: { name: 't', version: '1' } } };

// Sends a request, and returns the head of the response.
async function post(url, token, headers = {}, message = INITIALIZE) {
  const common = { accept: 'application/json, text/event-stream', 'content-type': 'application/json' };
  const sent = request(url, { method: 'POST', agent: false, headers: { ...common, ...(token && { authorization: `Bearer ${token}` }), ...headers } });
  // The server may close the connection while a refused body is still being sent.
  sent.on('error', () => {});
  sent.end(JSON.stringify({ jsonrpc: '2.0', id: 1, ...message }));
  const [response] = await once(sent, 'response');
  return response.on('error', () => {}).resume();
}

scenario(async () => {
  owner('agent', 'add', 'setup', '--write', '/');
  const setup = await connect(stdio([...LOCAL, '--as', 'setup']));
  assert.match(refusal(['mcp', ...LOCAL, '--http', '0', '--as', 'setup']), /cannot be used with/);
  for (const [name, daemon] of [['local', LOCAL], ['remote', REMOTE]]) {
    await setup.ok('create_directory', { path: `/${name}` });
    owner('agent', 'add', name, '--write', `/${name}`);
    const [token, other] = [name, 'setup'].map((agent) => owner('token', 'create', `agent:${agent}`));
    const url = await listen([...daemon, '--allow-host', 'proxy.test']);
    const status = async (...args) => (await post(url, ...args)).statusCode;
    assert.equal(url.hostname, '127.0.0.1');

    for (const wrong of [undefined, 'wrong']) assert.equal(await status(wrong), 401);
    assert.equal(await status(token, { host: 'foreign.test' }), 403);
    assert.equal(await status(token, { origin: 'http://foreign.test' }), 403);
    assert.equal(await status(token, { host: 'proxy.test', origin: 'https://proxy.test' }), 200);
    assert.equal(await status(token, {}, { method: 'ping', params: { padding: 'x'.repeat(16 << 20) } }), 413);

    const transport = http(url, token);
    const client = await connect(transport);
    assert.equal(await client.ok('list_directory', { path: '/' }), `[DIR] ${name}`);
    const session = { 'mcp-session-id': transport.sessionId };
    assert.equal(await status(other, session, { method: 'ping' }), 404);
    assert.equal(await status(undefined, session, { method: 'ping' }), 401);
    assert.equal(await status(token, session, { method: 'ping' }), 200);

    // The official Python client would reject this result as an event.
    await client.ok('write_file', { path: `/${name}/large`, content: 'x'.repeat(1 << 20) });
    const read = { id: 99, method: 'tools/call', params: { name: 'read_text_file', arguments: { path: `/${name}/large` } } };
    assert.equal((await post(url, token, session, read)).headers['content-type'], 'application/json');
    assert.equal((await client.ok('read_text_file', { path: `/${name}/large` })).length, 1 << 20);

    if (daemon === LOCAL) {
      for (let count = 2; count < 64; count++) assert.equal(await status(token), 200);
      assert.equal(await status(token), 429);
      assert.equal(await status(other), 200);
    }
    owner('agent', 'rm', name);
    assert.equal(await status(token, session, { method: 'ping' }), 401);
  }
});
