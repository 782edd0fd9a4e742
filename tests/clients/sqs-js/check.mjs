// Amazon's SDK for JavaScript: node check.mjs http://HOST:PORT http://HOST:PORT 'command that kills the first node'
// It makes a FIFO queue through the first node, and works through the second. The SDK compares the MD5 of each body.
import { execSync } from 'node:child_process'
import { SQS } from '@aws-sdk/client-sqs'

const [first, second] = process.argv.slice(2, 4).map(endpoint => new SQS({
  endpoint, region: 'eu-west-1', credentials: { accessKeyId: 'any', secretAccessKey: 'any' }
}))
const Attributes = { FifoQueue: 'true', ContentBasedDeduplication: 'true', VisibilityTimeout: '5' }
await first.createQueue({ QueueName: 'work.fifo', Attributes })
const { QueueUrl } = await second.getQueueUrl({ QueueName: 'work.fifo' })

for (let start = 0; start < 300; start += 10) {
  if (start === 150) execSync(process.argv[4])
  const Entries = Array.from({ length: 10 }, (_, at) => ({ Id: `${at}`, MessageBody: `${start + at}`, MessageGroupId: `${at % 2}` }))
  await second.sendMessageBatch({ QueueUrl, Entries })
}

const groups = [[], []]
while (groups.flat().length < 300) {
  const { Messages = [] } = await second.receiveMessage({
    QueueUrl, MaxNumberOfMessages: 10, WaitTimeSeconds: 20, MessageSystemAttributeNames: ['MessageGroupId']
  })
  if (!Messages.length) break
  for (const message of Messages) groups[message.Attributes.MessageGroupId].push(Number(message.Body))
  await second.deleteMessageBatch({ QueueUrl, Entries: Messages.map(({ ReceiptHandle }, at) => ({ Id: `${at}`, ReceiptHandle })) })
}
const error = await second.getQueueUrl({ QueueName: 'nowhere' }).catch(rejection => rejection.name)
console.log(JSON.stringify({ groups, error }))
