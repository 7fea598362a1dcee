<?php
// Builds a Symfony transport from Nextcloud's settings, as Nextcloud does.
use Symfony\Component\Mailer\Transport\Smtp\EsmtpTransport;
use Symfony\Component\Mime\Email;

require '/usr/share/php/Symfony/Component/Mailer/autoload.php';

$CONFIG = [
@SETTINGS@
];

$transport = new EsmtpTransport($CONFIG['mail_smtphost'], $CONFIG['mail_smtpport'], ($CONFIG['mail_smtpsecure'] ?? '') === 'ssl' ?: null);
if ($CONFIG['mail_smtpauth'] === true) {
    $transport->setUsername($CONFIG['mail_smtpname']);
    $transport->setPassword($CONFIG['mail_smtppassword']);
}
$transport->getStream()->setStreamOptions($CONFIG['mail_smtpstreamoptions'] ?? []);
$sender = $CONFIG['mail_from_address'] . '@' . $CONFIG['mail_domain'];
$transport->send((new Email())->from($sender)->to('bob@example.com')->subject('settings')->text('Hello'));
