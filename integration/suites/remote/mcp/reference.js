// Makes the same calls on the same tree through the reference server and through both transports.
const TOP = `${VOLUME}/app`;

function plant() {
  fs.rmSync(TOP, { recursive: true, force: true });
  for (const dir of ['d/sub', 'empty']) fs.mkdirSync(`${TOP}/${dir}`, { recursive: true });
  const files = {
    'a.txt': 'one\ntwo\n  three\n    four\nfive\n', 'B.md': 'x'.repeat(1152), crlf: 'a\r\nb\r\nc', _é: 'ü\n',
    'd/.hidden.txt': '', 'd/sub/n.txt': 'n', 'p.PNG': Buffer.from([137, 255, 0]), 's.mp3': 's', 'a b.pdf': 'p',
    long: Array.from({ length: 30 }, (_, line) => `l${line}.\n`).join(''), tabs: '\t\tfoo\n\t\t\tbar\n\t\tbaz\n',
  };
  for (const [path, content] of Object.entries(files)) fs.writeFileSync(`${TOP}/${path}`, content);
  fs.chmodSync(`${TOP}/long`, 0o750);
  for (const [target, link] of [['a.txt', 'link'], ['sub', 'd/dirlink'], ['../..', 'd/out'], ['nowhere', 'dangling']]) {
    fs.symlinkSync(target, `${TOP}/${link}`);
  }
}

function calls(top) {
  const each = (name, all) => all.map((args) => [name, args]);
  const paths = (name, all, more) => each(name, all.map((path) => ({ path, ...more })));
  const edit = (path, dryRun, ...pairs) =>
    ['edit_file', { path, dryRun, edits: pairs.map(([oldText, newText]) => ({ oldText, newText })) }];
  const patterns = ['sub', '*.txt', '**/*.txt', 'd/sub', 'd/**', '{crlf,long}', '?.*', '[a-c]*', '**/sub/**'];
  return [
    ['list_allowed_directories', {}],
    ...[{}, { head: 0 }, { head: 2 }, { head: 99 }, { tail: 99 }]
      .flatMap((lines) => paths('read_text_file', ['a.txt', 'crlf', 'd/.hidden.txt', '_é'], lines)),
    // The reference server miscounts the lines of a file that ends in a newline.
    ...[1, 2].flatMap((tail) => paths('read_text_file', ['crlf', 'd/.hidden.txt'], { tail })),
    ...paths('read_file', [`${top}/d/../link`, 'd/dirlink/n.txt', 'p.PNG', 'x/y/z', '../x', `${top}2/x`]),
    ['read_file', { path: 'a.txt', head: 1, tail: 1 }],
    ...paths('read_media_file', ['p.PNG', 's.mp3', 'a b.pdf']),
    ['read_multiple_files', { paths: ['link', 'absent', 'crlf'] }],
    ...paths('list_directory', ['.', 'd', 'empty', 'a.txt', 'absent']),
    ...paths('list_directory_with_sizes', ['.', 'empty']),
    ['list_directory_with_sizes', { path: '.', sortBy: 'size' }],
    ...paths('directory_tree', ['.', 'empty']),
    ...patterns.flatMap((pattern) => [
      ['search_files', { path: '.', pattern }],
      ['search_files', { path: top, pattern: '**/*', excludePatterns: [pattern] }],
      ['directory_tree', { path: '.', excludePatterns: [pattern] }],
    ]),
    ...paths('get_file_info', ['link', 'long', 'd', 'absent']),
    ...[['two', '2$&'], ['three\n    four', '3\n    4'], ['zz', ''], ['o', '```'], ['two', 'two'], ['five\n', '5']]
      .map((pair) => edit('a.txt', true, pair)),
    ...['l14.', 'l15.'].map((second) => edit('long', true, ['l5.', 'x'], [second, 'y\nz'])),
    edit('crlf', true, ['a\r\nb', 'A']),
    edit('tabs', false, [' foo ', ' a']),
    edit('long', false, ['l0.\n', ''], ['l29.', 'end']),
    edit('d/.hidden.txt', false, ['', 'a\n']),
    edit('d/sub/n.txt', false, ['n', '']),
    ...paths('write_file', ['new', 'link', 'absent/new'], { content: 'né\n' }),
    ...paths('create_directory', ['m/n/o', 'd', 'new']),
    ...each('move_file', [['new', 'B.md'], ['new', 'm/new'], ['absent', 'x'], ['empty', 'm/n/e']]
      .map(([source, destination]) => ({ source, destination }))),
    // Only the wording of these errors differs.
    ...[...paths('read_file', ['d', 'd/out', 'dangling', 7]), ...paths('write_file', ['d', 'dangling'], { content: '' }),
      ['read_multiple_files', { paths: [] }], ['absent', {}]].map((call) => [...call, 'fails']),
  ];
}

// The answers, and then the tree. The trees of two runs differ in their times.
async function record(client, top) {
  const answers = [];
  for (const [name, args, fails] of calls(top)) {
    const { content, structuredContent, isError = false } = await client.call(name, args);
    const answer = JSON.stringify([name, args, isError, fails ? null : { content, structuredContent }])
      .replaceAll(VOLUME, '').replace(/\w{3} \w{3} \d\d \d{4} [\d:]{8} GMT\+0000/g, 'TIME');
    answers.push(JSON.parse(answer));
  }
  const list = 'find . -printf "%p %y %m %l\\n" -type f -exec cksum {} + | sort';
  return [...answers, execFileSync('sh', ['-c', list], { cwd: TOP, encoding: 'utf8' })];
}

// What a client depends on in the description of a tool.
const signature = ({ name, inputSchema: { properties, required = [] }, annotations }) =>
  JSON.parse(JSON.stringify({ name, properties, required, annotations }, (key, value) => (key === 'description' ? undefined : value)));

scenario(async () => {
  plant();
  const program = `${process.env.NODE_PATH}/@modelcontextprotocol/server-filesystem/dist/index.js`;
  const reference = await connect(
    new StdioClientTransport({ command: process.execPath, args: [program, TOP], env: { TZ: 'UTC' }, stderr: 'ignore' }));
  const expected = await record(reference, TOP);
  owner('agent', 'add', 'fixer', '--write', VOLUME);
  const transports = [
    async () => stdio([...LOCAL, '--as', 'agent:fixer', TOP]),
    async () => http(await listen([...REMOTE, '/app']), owner('token', 'create', 'agent:fixer')),
  ];
  for (const transport of transports) {
    plant();
    const client = await connect(await transport());
    for (const tool of reference.tools) {
      assert.deepEqual(signature(client.tools.find(({ name }) => name === tool.name)), signature(tool));
    }
    (await record(client, '/app')).forEach((answer, index) =>
      assert.deepEqual(answer, expected[index], `${JSON.stringify(answer)}\nexpected ${JSON.stringify(expected[index])}`));
  }
});
